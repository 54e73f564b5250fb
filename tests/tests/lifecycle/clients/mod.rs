//! The conformance suite of the client packages. `tests/clients/README.md` describes the services that it drives.

mod escapes;
mod from_seata;
mod full_pools;
mod one_transaction;
mod owners;
mod peers;
mod rules;
mod seata_setups;
mod service;
mod stacks;

use atone_tests::install::examples::BOOT_2;
use atone_tests::load;
use atone_tests::servers::Kind;
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::Value;
use service::{
    DJANGO, FASTAPI, FLASK, GO, Package, SEQUELIZE, SPRING, Stack, TYPEORM, block, leaf, nest, spring_on,
};
use std::collections::BTreeSet;

const FAMILIES: [Kind; 2] = [Kind::MySql, Kind::Pg18];

async fn conforms(package: &'static Package) {
    let _alone = load::run_alone();
    for kind in FAMILIES {
        let mut stack = Stack::start(&[kind]).await;
        let service = stack.serve(package, kind);
        rules::check(&mut stack, service).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn spring() {
    conforms(&SPRING).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn spring_boot_2_7_on_java_8() {
    static OLDER: Package = Package { command: || spring_on(BOOT_2), ..SPRING };
    conforms(&OLDER).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn spring_boot_3_0() {
    static OLDER: Package = Package { command: || spring_on("boot-3.0"), ..SPRING };
    conforms(&OLDER).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn spring_boot_3_2() {
    static OLDER: Package = Package { command: || spring_on("boot-3.2"), ..SPRING };
    conforms(&OLDER).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn django() {
    conforms(&DJANGO).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn flask_and_sqlalchemy() {
    conforms(&FLASK).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn fastapi_and_asynchronous_sqlalchemy() {
    conforms(&FASTAPI).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn express_and_sequelize() {
    conforms(&SEQUELIZE).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn fastify_and_typeorm() {
    conforms(&TYPEORM).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn go() {
    conforms(&GO).await;
}

/// Each service writes an entry, adds to an account and calls the next. A third of the orders fail in one of them after
/// all have written, and half of those failures are behind a fallback.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn orders_pass_through_four_languages() {
    const ORDERS: usize = 1000;
    let (_alone, mut stack) = (load::run_alone(), Stack::start(&FAMILIES).await);
    let chain: Vec<_> = [&SPRING, &DJANGO, &TYPEORM, &GO]
        .into_iter()
        .zip(FAMILIES.into_iter().cycle())
        .map(|(package, kind)| stack.serve(package, kind))
        .collect();
    let mut rng = StdRng::seed_from_u64(54);
    let mut script = |order: usize| {
        let (failing, has_fallback) = (order.is_multiple_of(3).then(|| rng.random_range(0..4)), rng.random());
        let steps = chain.iter().enumerate().rev().fold(Vec::<Value>::new(), |called, (at, service)| {
            let ways: Vec<_> = service.package.ways().collect();
            let mut steps = vec![
                leaf("write", ways[order % ways.len()], 4 * order + at),
                leaf("add", "", 1 + 4 * rng.random_range(0..20) + at),
            ];
            if let Some(next) = chain.get(at + 1) {
                let clients = service.package.clients;
                let call = service::call(clients[order % clients.len()], &next.url(), called);
                steps.push(if has_fallback { nest("try", vec![call]) } else { call });
            }
            steps.extend((failing == Some(at)).then(|| leaf("throw", "", 0)));
            steps
        });
        vec![block(3, steps)]
    };
    let replies = chain[0].run_all(4, (1..=ORDERS).map(|order| (None, script(order))).collect());
    for (order, (status, text)) in (1usize..).zip(replies) {
        assert_eq!(status, if order.is_multiple_of(3) { 500 } else { 200 }, "order {order}: {text}");
    }
    for (at, kind) in FAMILIES.into_iter().enumerate() {
        let placed = (1..=ORDERS).filter(|order| !order.is_multiple_of(3));
        let entries: BTreeSet<_> = placed.flat_map(|order| [4 * order + at, 4 * order + at + 2]).collect();
        let books = stack.take_books(kind).await;
        assert_eq!((entries.len(), entries), (books.total, books.entries), "{kind:?}");
    }
    stack.assert_all_tagged();
}
