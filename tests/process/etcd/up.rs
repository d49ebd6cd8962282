//! `cluster up --catalog etcd`, and the commands that it prints.

use std::process::Command;
use std::time::Instant;

use felix_uring_server::local_cluster::{ChildProcess, ChildSpec};

use crate::support::brokers::{BROKER, scratch, small};
use crate::support::command::run;
use crate::support::{PATIENCE, eventually};

#[test_host::needs(etcd)]
#[test]
fn the_printed_failover_works_also_at_a_second_start() {
    let dir = scratch();
    let mut args: Vec<_> = "cluster up --nodes 3 --catalog etcd --dir"
        .split(' ')
        .map(Into::into)
        .collect();
    args.extend([dir.path().into(), "--".into()]);
    args.extend(small().into_iter().map(Into::into));
    for log in ["first", "second"] {
        let spec = ChildSpec {
            program: BROKER.into(),
            args: args.clone(),
            env: Vec::new(),
            log: dir.path().join(log),
        };
        let mut up = ChildProcess::start(&spec).unwrap();
        eventually("the page", || {
            up.log_tail().contains("kill -USR1") || up.poll_exit().unwrap().is_some()
        });
        let page = up.log_tail();
        let (_, commands) = page.split_once("another terminal:").expect(&page);
        let script = format!(
            "{commands}\nuntil {BROKER} cluster status --check; do sleep 0.5; done; sleep 2"
        );
        let ran = run(Command::new("sh").args(["-ec", &script]), PATIENCE);
        assert_eq!(ran.code(), 0, "{}", ran.text());
        up.signal(libc::SIGINT).unwrap();
        let status = up.wait_until(Instant::now() + PATIENCE, &|| false).unwrap();
        let said = up.log_tail();
        assert!(
            status.unwrap().success() && said.contains("ended with signal 9"),
            "{said}"
        );
        assert_eq!(said.matches("exit status 0").count(), 3, "{said}");
    }
}
