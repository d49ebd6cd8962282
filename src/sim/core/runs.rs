//! Carries runs of publishes between simulated brokers. Each entry meets the faults of a lone forward.

use felix_uring_machines::outcome::PeerCode;
use felix_uring_protocol::ids::Offset;
use felix_uring_protocol::wire::internal::{
    Credential, EntryAnswer, EntryOutcome, Kind, Message, RunAnswer, RunEntry, SharedRun, Text,
    refusal,
};

use super::Core;
use super::peers::{UNAWAITED, Wire, encoded, forged_records};
use crate::scenarios::RunTamper;
use crate::workload::token;

impl Core {
    /// How many forwarded requests their owners have acknowledged, also if their clients have not been told yet.
    pub(crate) fn acked_forwards(&self) -> u64 {
        let running = self.running.as_ref();
        running.map_or(0, |running| running.metrics.forwards_acked.get())
    }

    pub(super) fn on_run(&mut self, mut wire: Wire<'_>, mut run: SharedRun) {
        assert!(
            wire.env.network.reads_runs[wire.to],
            "I41: a run for a peer that has refused the kind"
        );
        wire.env.judge.count("publish_runs", 1);
        let has_several = run.senders.len() > 1;
        wire.env
            .judge
            .count("runs_of_several_clients", has_several.into());
        for entry in run.sections.iter().flat_map(|section| &section.entries) {
            wire.env.judge.count("run_entries", 1);
            self.note_attempt(&mut wire, entry.generation, &entry.payloads);
        }
        match &wire.env.wiretap.runs {
            Some(RunTamper::ReplaceToken(token)) => {
                run.senders[0].credential = Credential::new(token).ok()
            }
            Some(RunTamper::RemoveEntries) => run.sections.clear(),
            None => {}
        }
        inject_refusals(&mut wire, &mut run);
        // A run that has lost all its entries is still sent, because it may carry a credential.
        wire.send(encoded(&Message::SharedRun(run.clone())));
        if wire.forges() {
            forge(&mut wire, run);
        }
    }
}

/// Sometimes answers the whole run, or some entries, in the owner's name. Those are taken out of the run.
fn inject_refusals(wire: &mut Wire<'_>, run: &mut SharedRun) {
    let correlation = run.correlation;
    if run.sections.len() > 1 && wire.sheds() {
        let kind = Kind::SharedRun;
        let shed = refusal(kind, correlation, PeerCode::Overload, Offset(0), "shedding");
        wire.answer(encoded(&shed));
        run.correlation = UNAWAITED;
        return run.sections.clear();
    }
    let mut entries = Vec::new();
    for section in &mut run.sections {
        section.entries.retain(|entry| {
            let refused = made_up_answer(wire, entry);
            entries.extend(refused.clone());
            refused.is_none()
        });
    }
    run.sections.retain(|section| !section.entries.is_empty());
    if !entries.is_empty() {
        let answer = Message::RunAnswer(RunAnswer {
            correlation,
            is_last: false,
            entries,
        });
        wire.answer(encoded(&answer));
    }
}

fn made_up_answer(wire: &mut Wire<'_>, entry: &RunEntry) -> Option<EntryAnswer> {
    let outcome = if wire.sheds() {
        EntryOutcome::Refused {
            code: PeerCode::Overload,
            detail: Text::shortened("shedding"),
        }
    } else {
        EntryOutcome::Redirected {
            node_id: wire.false_owner()?,
            generation: entry.generation,
        }
    };
    Some(EntryAnswer {
        id: entry.id,
        outcome,
    })
}

/// Repeats a run with a bad token, to test that the leader checks the token itself.
fn forge(wire: &mut Wire<'_>, mut run: SharedRun) {
    // A credential replaces those from its handle on, and only the newest can be put back.
    run.senders.retain(|sender| sender.credential.is_some());
    let Some(mut genuine) = run.senders.pop() else {
        return;
    };
    genuine.first_id = 0;
    run.correlation = UNAWAITED;
    run.senders = vec![genuine.clone()];
    run.senders[0].credential = Credential::new(token(false)).ok();
    for entry in run
        .sections
        .iter_mut()
        .flat_map(|section| &mut section.entries)
    {
        entry.payloads = forged_records();
    }
    wire.send(encoded(&Message::SharedRun(run.clone())));
    run.senders = vec![genuine];
    run.sections.clear();
    wire.send(encoded(&Message::SharedRun(run)));
}
