//! The `forward` command: publishes, compares the rate with the relay probe's, verifies the records, and reports.

mod turns;

use std::io::Write;
use std::path::PathBuf;

use felix_uring_protocol::exit::{CommandError, Exit};

use crate::cpu::usable_cpus;
use crate::load::{Ack, LoadArgs, Placement};
use crate::publishing::{Running, on_own_cluster, verdict};
use crate::report;
use crate::run_args::failed;

pub(crate) const FORWARD_HELP: &str = "Examples:\n  \
    # Two brokers of its own; every batch is forwarded from one to the other\n  \
    felix-bench forward\n\n  \
    # The figure to quote: five rounds, each between two rounds of the relay probe\n  \
    felix-bench forward --mtu 1500 --rounds 5 --json run.json\n\n  \
    # This build to another one, in seven pairs of runs\n  \
    felix-bench forward --mtu 1500 --rounds 7 --duration 2s --baseline-program old/felix-uring\n\n  \
    # 100-byte records, 16 connections with one outstanding each, sent to their owner\n  \
    felix-bench forward --direct --payload-bytes 100 --batch 1 --connections 16 --in-flight 1\n\n  \
    # One record at a time, beside what the hops and the write of its path take by themselves\n  \
    felix-bench forward --batch 1 --connections 1 --in-flight 1 --rounds 5\n\n  \
    # On a fixed schedule: latency counts from the moment a batch was due\n  \
    felix-bench forward --rate 50k --batch 10 --duration 30s\n\n  \
    # Ten minutes with retention: verified as it goes, with disk, memory and lag over time\n  \
    felix-bench forward --shards 256 --retention 16MiB --rounds 1 --duration 10m --no-probe\n\n  \
    # A cluster that runs already, with the variables of the shell commands; Ctrl-C ends and reports\n  \
    felix-bench forward stream/t1/default/load --rate 50k --rounds 1 --duration 8h --json run.json\n\n  \
    # The same with flags, and with the brokers' own figures\n  \
    felix-bench forward --addr a:5000,b:5000 --admin a:5002,b:5002 --ca ca.pem --token \"$TOKEN\" --stream load\n\n\
    --in-flight counts unanswered batches of one connection: 16 connections with --in-flight 1 have\n\
    16 outstanding in all, 8 with --in-flight 64 have 512. Exit status 0 means that everything\n\
    acknowledged was found once, unchanged and in order; 5 that it was not; 1 that not all of it\n\
    could be read.";

pub(crate) fn run_forward(args: &LoadArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    args.check()?;
    if args.replay && args.rounds < 3 {
        eprintln!("felix-bench: warning: --replay reports nothing with fewer than three --rounds");
    }
    if args.starts_brokers() && args.ack == Ack::Quorum && args.replicas == 1 {
        eprintln!("felix-bench: warning: --ack quorum has no effect with one replica");
    }
    let report = if !args.starts_brokers() {
        Running::connect(args)?.run(args.rate)?
    } else {
        let owners = usize::from(args.brokers - 1).clamp(1, args.shards as usize);
        let entries = if args.direct { owners } else { 1 };
        let args = &args.fitted(entries, args.cores_per_broker.into());
        if let Some(baseline) = &args.baseline_program {
            return turns::run(args, baseline, out);
        }
        eprintln!("felix-bench: starting brokers and measuring; the report follows the last round");
        on_own_cluster(args, &Placement::new(args, &usable_cpus()))?
    };
    // Neither a closed standard output nor a file that cannot be written loses the other form of the report.
    let saved = files(args).try_for_each(|path| report::write_json(&path, &report));
    write!(out, "{}", report.render()).map_err(CommandError::failed)?;
    saved.map_err(failed)?;
    Ok(verdict(args, &report))
}

fn files(args: &LoadArgs) -> impl Iterator<Item = PathBuf> + '_ {
    let recorded = args
        .record
        .as_ref()
        .map(|name| report::record_dir().join(format!("{name}.json")));
    args.output.json.iter().cloned().chain(recorded)
}
