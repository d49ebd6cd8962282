//! The JSON form of runs and their answers.

use serde_json::{Value, json};

use super::{LineError, Object, payloads_to_json, wrong};
use crate::ids::CorrelationId;
use crate::wire::internal::run::{invalid_entry_field, read_id};
use crate::wire::internal::source::FieldSource;
use crate::wire::internal::{
    Credential, EntryAnswer, EntryOutcome, MAX_RUN_ENTRIES, RunAnswer, RunEntry, RunSection,
    RunSender, SharedRun,
};

pub(super) fn to_json(run: &SharedRun) -> Value {
    let sender_to_json = |sender: &RunSender| {
        json!({
            "first_id": sender.first_id,
            "handle": sender.handle,
            "credential": sender.credential.as_ref().map(Credential::as_str),
        })
    };
    json!({
        "tenant_id": run.tenant.as_str(),
        "many_writers": run.has_many_writers,
        "senders": Value::from_iter(run.senders.iter().map(sender_to_json)),
        "sections": Value::from_iter(run.sections.iter().map(section_to_json)),
    })
}

fn section_to_json(section: &RunSection) -> Value {
    let entry_to_json = |entry: &RunEntry| {
        json!({
            "id": entry.id,
            "shard": entry.shard,
            "generation": entry.generation.to_string(),
            "payloads": payloads_to_json(&entry.payloads),
        })
    };
    json!({
        "namespace": section.namespace.as_str(),
        "stream": section.stream.as_str(),
        "entries": Value::from_iter(section.entries.iter().map(entry_to_json)),
    })
}

pub(super) fn answer_to_json(answer: &RunAnswer) -> Value {
    let entry_to_json = |entry: &EntryAnswer| {
        let mut object = match &entry.outcome {
            EntryOutcome::Stored { first_offset } => {
                json!({"first_offset": first_offset.to_string()})
            }
            EntryOutcome::Refused { code, detail } => {
                json!({"code": code.code(), "detail": detail.as_str()})
            }
            EntryOutcome::Redirected {
                node_id,
                generation,
            } => json!({"node_id": node_id.as_str(), "generation": generation.to_string()}),
        };
        object["id"] = json!(entry.id);
        object["outcome"] = json!(entry.outcome.code());
        object
    };
    json!({
        "last": answer.is_last,
        "entries": Value::from_iter(answer.entries.iter().map(entry_to_json)),
    })
}

pub(super) fn from_json(
    correlation: CorrelationId,
    object: &mut Object<'_>,
) -> Result<SharedRun, LineError> {
    let senders = object.list("senders", 1..=MAX_RUN_ENTRIES)?;
    let senders = senders.iter().map(sender_from_json);
    let run = SharedRun {
        correlation,
        senders: senders.collect::<Result<_, _>>()?,
        sections: sections_from_json(object)?,
        tenant: object.text("tenant_id")?,
        has_many_writers: object.flag("many_writers")?,
    };
    match run.invalid_field() {
        Some(_) => Err(wrong("senders", "senders whose first ids rise from 0")),
        None => Ok(run),
    }
}

fn sender_from_json(sender: &Value) -> Result<RunSender, LineError> {
    let mut sender = Object::of(sender, "senders")?;
    Ok(RunSender {
        first_id: read_id(&mut sender, "first_id")?,
        handle: sender.u32("handle")?,
        credential: credential_from_json(&mut sender)?,
    })
}

fn credential_from_json(object: &mut Object<'_>) -> Result<Option<Credential>, LineError> {
    let read = |object: &mut Object<'_>, field| Ok(Credential::new(object.str(field)?)?);
    object.optional("credential_present", "credential", read)
}

fn sections_from_json(object: &mut Object<'_>) -> Result<Vec<RunSection>, LineError> {
    let sections = object.list("sections", 0..=MAX_RUN_ENTRIES)?;
    let sections: Vec<_> = sections
        .iter()
        .map(section_from_json)
        .collect::<Result<_, _>>()?;
    match invalid_entry_field(&sections) {
        Some(_) => Err(wrong(
            "entries",
            "entries with rising ids, each with a payload",
        )),
        None => Ok(sections),
    }
}

fn section_from_json(section: &Value) -> Result<RunSection, LineError> {
    let mut section = Object::of(section, "sections")?;
    let read_entry = |entry| RunEntry::read(&mut Object::of(entry, "entries")?);
    let entries = section.list("entries", 1..=MAX_RUN_ENTRIES)?;
    let entries = entries.iter().map(read_entry).collect::<Result<_, _>>()?;
    Ok(RunSection {
        namespace: section.text("namespace")?,
        stream: section.text("stream")?,
        entries,
    })
}

pub(super) fn answer_from_json(
    correlation: CorrelationId,
    object: &mut Object<'_>,
) -> Result<RunAnswer, LineError> {
    let read_entry = |entry| EntryAnswer::read(&mut Object::of(entry, "entries")?);
    let entries = object.list("entries", 0..=MAX_RUN_ENTRIES)?;
    let entries = entries.iter().map(read_entry).collect::<Result<_, _>>()?;
    Ok(RunAnswer {
        correlation,
        is_last: object.flag("last")?,
        entries,
    })
}
