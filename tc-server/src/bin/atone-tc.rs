//! The `atone-tc` program. It polls no future itself, because that would compile the library's async functions a second time.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    atone_tc_server::main()
}
