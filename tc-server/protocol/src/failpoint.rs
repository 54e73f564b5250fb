//! Failpoints: named places where a test can abort or pause a process, or fail a disk write. Debug builds
//! only.
//!
//! `ATONE_FAILPOINT=name=abort` aborts when `name` is first reached, and `name=abort@3` the third time.
//! `name=pause:500` sleeps 500 ms each time, and `name=pause:500@2` from the second time on. `name=fail@2`
//! returns an error from the second time on. `name=panic` and `name=panic@3` are like `abort`, but panic.
//! `name=hold:PATH` prints "failpoint name: held" and waits, while that file exists. Separate several with `;`.

/// Aborts, panics or pauses if the failpoint `name` says so.
#[cfg(debug_assertions)]
pub async fn reach(name: &str) {
    use std::sync::atomic::Ordering::SeqCst;
    for point in active::points().iter().filter(|p| p.name == name) {
        let time = point.reached.fetch_add(1, SeqCst) + 1;
        match point.act {
            active::Act::Abort if time == point.from => {
                eprintln!("failpoint {name}: abort");
                std::process::abort();
            }
            active::Act::Panic if time == point.from => panic!("failpoint {name}"),
            active::Act::Pause(ms) if time >= point.from => {
                tokio::time::sleep(std::time::Duration::from_millis(ms)).await;
            }
            active::Act::Hold(ref file) => {
                if file.exists() {
                    eprintln!("failpoint {name}: held");
                }
                while file.exists() {
                    tokio::time::sleep(std::time::Duration::from_millis(10)).await;
                }
            }
            active::Act::Abort | active::Act::Panic | active::Act::Pause(_) | active::Act::Fail => {}
        }
    }
}

/// Does nothing in a release build.
#[cfg(not(debug_assertions))]
pub async fn reach(_name: &str) {}

/// Returns an error if the failpoint `name` says so.
#[cfg(debug_assertions)]
pub fn fail(name: &str) -> std::io::Result<()> {
    use std::sync::atomic::Ordering::SeqCst;
    let fails = |point: &&active::Point| {
        point.name == name
            && matches!(point.act, active::Act::Fail)
            && point.reached.fetch_add(1, SeqCst) + 1 >= point.from
    };
    match active::points().iter().find(fails) {
        Some(_) => Err(std::io::Error::other(format!("failpoint {name}"))),
        None => Ok(()),
    }
}

/// Never fails in a release build.
#[cfg(not(debug_assertions))]
pub fn fail(_name: &str) -> std::io::Result<()> {
    Ok(())
}

#[cfg(debug_assertions)]
mod active {
    use std::sync::{OnceLock, atomic::AtomicU64};

    pub(super) enum Act {
        Abort,
        Panic,
        Pause(u64),
        Hold(std::path::PathBuf),
        Fail,
    }

    pub(super) struct Point {
        pub name: String,
        pub act: Act,
        /// The `N` of `@N`: the visit, counted from 1, at which the failpoint first acts.
        pub from: u64,
        /// The number of visits so far.
        pub reached: AtomicU64,
    }

    pub(super) fn points() -> &'static [Point] {
        static POINTS: OnceLock<Vec<Point>> = OnceLock::new();
        POINTS.get_or_init(|| {
            let text = std::env::var("ATONE_FAILPOINT").unwrap_or_default();
            text.split(';').filter(|p| !p.trim().is_empty()).map(parse).collect()
        })
    }

    fn parse(text: &str) -> Point {
        read(text.trim()).unwrap_or_else(|| {
            panic!("ATONE_FAILPOINT: '{text}' is not name=abort[@N], name=panic[@N], name=fail[@N], name=hold:PATH or name=pause:MS[@N]")
        })
    }

    fn read(text: &str) -> Option<Point> {
        let (name, act) = text.split_once('=')?;
        let (act, from) = act.split_once('@').unwrap_or((act, "1"));
        let act = match act.split_once(':') {
            None if act == "abort" => Act::Abort,
            None if act == "panic" => Act::Panic,
            None if act == "fail" => Act::Fail,
            Some(("pause", ms)) => Act::Pause(ms.parse().ok()?),
            Some(("hold", file)) => Act::Hold(file.into()),
            None | Some(_) => return None,
        };
        Some(Point { name: name.to_owned(), act, from: from.parse().ok()?, reached: AtomicU64::new(0) })
    }
}
