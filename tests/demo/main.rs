//! `cargo demo`: a shop whose orders change MariaDB and PostgreSQL in one global transaction.
//!
//! The same binary is also each of the shop's programs. It starts itself as `checkout` and as the four services.
//! `services` holds those programs, `web` the web service, `shop` the tables, `servers` the servers, and `output` the formatting.

mod checkout;
mod coordinator;
mod databases;
mod exhibits;
mod flash_sale;
mod kinds;
mod output;
mod scenes;
mod servers;
mod services;
mod shop;
mod web;

use std::process::ExitCode;

const USAGE: &str = "usage: cargo demo [-- --keep | --databases]

  --keep       leave the servers running, to try things by hand
  --databases  only run an empty MariaDB on port 3306 and an empty PostgreSQL on port 5432";

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    // The alias `cargo demo` ends in `--` already, so Cargo passes on the one that the reader types.
    let result = match args.strip_prefix(&["--"]).unwrap_or(&args) {
        [] => scenes::run(false).await,
        ["--keep"] => scenes::run(true).await,
        ["--databases"] => databases::serve().await,
        ["checkout", rest @ ..] => services::checkout(rest).await,
        ["order-service", rest @ ..] => services::order_service(rest).await,
        ["payment-service", rest @ ..] => services::payment_service(rest).await,
        ["stock-service", rest @ ..] => services::stock_service(rest).await,
        ["shipping-service", rest @ ..] => services::shipping_service(rest),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}
