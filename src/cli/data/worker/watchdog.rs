//! Ends a command that has a process group of its own, if the worker dies before it.
//!
//! A terminal's signals do not reach such a command, and only the worker enforces its time limit. A signal handler would
//! miss SIGKILL and crashes, so another process watches a pipe that closes when the worker ends in any way.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The last line of its input is the process group that runs, or empty. `$1` is the seconds from SIGTERM to SIGKILL. The
/// script stops as soon as the group is empty, since its id may then be reused.
const SCRIPT: &str = r#"
group=
while read -r line; do group=$line; done
[ -n "$group" ] && kill -TERM "-$group" || exit
left=$1
while [ "$left" -gt 0 ]; do
    sleep 1
    kill -0 "-$group" || exit
    left=$((left - 1))
done
kill -KILL "-$group"
"#;

pub(super) struct Watchdog(Child);

impl Watchdog {
    pub(super) fn start(shell: &str, kill_after: Duration) -> io::Result<Self> {
        Command::new(shell)
            .args(["-c", SCRIPT, "felix-uring-watchdog"])
            .arg(kill_after.as_secs().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // A signal to the worker's process group must spare it.
            .process_group(0)
            .spawn()
            .map(Self)
    }

    /// Names the process group of the command that runs now, if any.
    pub(super) fn watch(&self, group: Option<libc::pid_t>) {
        let line = group.map(|id| id.to_string()).unwrap_or_default() + "\n";
        if let Some(mut pipe) = self.0.stdin.as_ref() {
            // This fails only if somebody has killed the watchdog, which is no reason to stop working.
            let _ = pipe.write_all(line.as_bytes());
        }
    }
}
