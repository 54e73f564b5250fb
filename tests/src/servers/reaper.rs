//! Cleans up after this process, however it exits.
//!
//! A shell reads process groups and directories from a pipe. When this process dies, the pipe closes, and the shell
//! kills the groups and removes the directories. This covers Ctrl-C, and statics, which Rust never drops.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, OnceLock};

const SCRIPT: &str = r#"
trap "" INT TERM HUP
groups=" "
while read -r verb what; do
  case $verb in
    group) groups="$groups$what " ;;
    ended) case $groups in *" $what "*) groups="${groups%% $what *} ${groups#* $what }" ;; esac ;;
    dir) set -- "$@" "$what" ;;
  esac
done
for group in $groups; do kill -9 "-$group"; done
for dir; do
  for try in 1 2 3 4 5 6 7 8 9; do rm -rf "$dir" && break; sleep 0.1; done
done
"#;

fn shell() -> &'static Mutex<Child> {
    static SHELL: OnceLock<Mutex<Child>> = OnceLock::new();
    SHELL.get_or_init(|| {
        let mut shell = Command::new("sh");
        shell.args(["-c", SCRIPT, "reaper"]).process_group(0);
        let shell = shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        Mutex::new(shell.expect("sh runs"))
    })
}

fn tell(verb: &str, what: &str) {
    let mut shell = shell().lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    if let Some(pipe) = &mut shell.stdin {
        // If the reaper is gone, the test can still run.
        let _ = writeln!(pipe, "{verb} {what}");
    }
}

/// Registers a process group to kill.
pub(super) fn group(id: u32) {
    tell("group", &id.to_string());
}

/// Unregisters a process group that has exited, because its id may be reused.
pub(super) fn ended(id: u32) {
    tell("ended", &id.to_string());
}

/// Registers a directory to remove.
pub(super) fn dir(path: &std::path::Path) {
    tell("dir", &path.display().to_string());
}
