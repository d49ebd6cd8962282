//! The JSON form of the kinds above 24.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes};
use serde_json::{Value, json};

use super::run;
use super::{
    LineError, Object, decoded, message_to_json, number_of, payloads_to_json, refused,
    shard_to_json, wrong,
};
use crate::ids::CorrelationId;
use crate::wire::client::messages::CacheCondition;
use crate::wire::internal::extension::{ExtensionSource, MAX_GENERATIONS};
use crate::wire::internal::handle_publish::{HandlePublish, PublishRun};
use crate::wire::internal::hex::{from_hex, to_hex};
use crate::wire::internal::multi_publish::{MAX_PUBLISHES, ShardPublish};
use crate::wire::internal::source::FieldSource;
use crate::wire::internal::{
    BatchAnswer, Credential, DecodeError, Extension, ExtensionKind, LogBatch, MAX_SHARED_BATCHES,
    Mark, MarkedRecords, Marks, Message, MultiPublish, Payloads, RecordRole, ReplicaLog, RunAnswer,
};

pub(super) fn decode(kind: ExtensionKind, correlation: CorrelationId, body: Bytes) -> Value {
    match Extension::decode(kind, body) {
        Ok(message) => {
            let mut object = to_json(kind, &message);
            object["correlation_id"] = json!(correlation.to_string());
            let records = match &message {
                Extension::Records(m) => Some(&m.records),
                _ => None,
            };
            decoded(kind.code(), object, records)
        }
        Err(error) => {
            let detail = format!("{kind:?} {correlation} does not decode: {error}");
            let error = DecodeError::Body {
                kind: kind.base(),
                correlation,
                error,
            };
            refused(error, detail)
        }
    }
}

fn to_json(kind: ExtensionKind, message: &Extension) -> Value {
    match message {
        Extension::Records(m) => records_to_json(kind, m),
        Extension::ConditionalOp(op, condition) => {
            let mut object = message_to_json(&Message::CacheOp(op.clone()));
            object["credential"] = json!(op.credential.as_ref().map_or("", Credential::as_str));
            object["condition"] = match condition {
                None => json!({"type": "unconditional"}),
                Some(CacheCondition::Absent) => json!({"type": "absent"}),
                Some(CacheCondition::Version(it)) => {
                    json!({"type": "version", "version": it.to_string()})
                }
            };
            object
        }
        Extension::ConditionalOk(m) => json!({
            "applied": m.applied,
            "version": m.version.map(|it| it.to_string()),
            "value": m.value.as_deref().map(to_hex),
        }),
        Extension::Status {
            shard,
            log,
            confirm,
            ..
        } => json!({"shard": shard_to_json(shard), "log": log.code(), "confirm": confirm}),
        Extension::StatusOk { status, .. } => json!({
            "base_offset": status.base.to_string(),
            "log_end": status.tail.to_string(),
            "commit_offset": status.commit.to_string(),
            "generation_start": status.generation_start.to_string(),
            "generation": status.generation.map(|it| it.to_string()),
        }),
        Extension::Trim(m) => json!({
            "shard": shard_to_json(&m.shard),
            "log": m.log.code(),
            "base_offset": m.base_offset.to_string(),
        }),
        Extension::Survey { known, .. } => json!({"known": known.to_string()}),
        Extension::SurveyOk { report, .. } => json!({"report": to_hex(report)}),
        Extension::GroupNames { names, .. } => json!({"names": to_hex(names)}),
        Extension::Directory {
            storage,
            is_accepted,
            ..
        } => json!({"storage": storage.to_string(), "accepted": is_accepted}),
        Extension::Fence { shard, log, .. } => {
            json!({"shard": shard_to_json(shard), "log": log.code()})
        }
        Extension::Backup(m) => json!({
            "shard": shard_to_json(&m.shard),
            "log": m.log.code(),
            "op": m.op.code(),
            "offset": m.offset.to_string(),
            "argument": m.argument.to_string(),
            "data": to_hex(&m.data),
        }),
        Extension::BackupOk(_, m) => json!({
            "base_offset": m.base.to_string(),
            "log_end": m.end.to_string(),
            "data": to_hex(&m.data),
        }),
        Extension::Fetch(m) => json!({
            "shard": shard_to_json(&m.shard),
            "log": m.log.code(),
            "form": m.form.code(),
            "from": m.from.to_string(),
            "end": m.end.to_string(),
        }),
        Extension::FetchOk(_, m) => json!({
            "generation": m.generation.to_string(),
            "base_offset": m.base.to_string(),
            "log_end": m.tail.to_string(),
            "commit_offset": m.commit.to_string(),
            "next_offset": m.next.to_string(),
            "damaged": m.is_damaged,
            "unreadable": m.is_unreadable,
            "matched_offset": m.matched.map(|it| it.to_string()),
            "record_generation": m.writer.map(|it| it.to_string()),
            "data": to_hex(&m.data),
        }),
        Extension::MultiRecords(_, batches) => {
            json!({"batches": Value::from_iter(batches.iter().map(batch_to_json))})
        }
        Extension::MultiRecordsOk(_, answers) => json!({
            "answers": Value::from_iter(answers.iter().map(|it| json!({
                "code": it.refusal.map(|it| it.code()),
                "offset": it.offset.to_string(),
            }))),
        }),
        Extension::Run(m) => run::to_json(m),
        Extension::SharedRun(m) => run::shared_to_json(m),
        Extension::RunProbe(_) | Extension::SharedRunProbe(_) => json!({"sections": null}),
        Extension::RunAnswer(m) => run::answer_to_json(m),
        Extension::MultiPublishProbe(_) => json!({"publishes": []}),
        Extension::MultiPublish(m) => json!({
            "tenant_id": m.names[0].as_str(),
            "namespace": m.names[1].as_str(),
            "stream": m.names[2].as_str(),
            "credential": m.credential.as_str(),
            "publishes": publishes_to_json(&m.publishes),
        }),
        Extension::HandlePublishProbe(_) => json!({"runs": null}),
        Extension::HandlePublish(m) => json!({
            "tenant_id": m.names[0].as_str(),
            "namespace": m.names[1].as_str(),
            "stream": m.names[2].as_str(),
            "runs": Value::from_iter(m.runs.iter().map(|run| json!({
                "handle": run.handle,
                "credential": run.credential.as_ref().map(Credential::as_str),
                "publishes": publishes_to_json(&run.publishes),
            }))),
        }),
    }
}

fn publishes_to_json(publishes: &VecDeque<ShardPublish>) -> Value {
    let to_json = |publish: &ShardPublish| {
        json!({
            "correlation_id": publish.correlation.to_string(),
            "shard": publish.shard,
            "generation": publish.generation.to_string(),
            "payloads": payloads_to_json(&publish.payloads),
        })
    };
    publishes.iter().map(to_json).collect()
}

fn batch_to_json(batch: &LogBatch) -> Value {
    let name = |at: usize| batch.names.as_ref().map(|it| it[at].as_str());
    let mut object = json!({
        "tenant_id": name(0),
        "namespace": name(1),
        "stream": name(2),
        "log": batch.log.code(),
        "shard": batch.shard,
        "generation": batch.generation.to_string(),
        "first_offset": batch.first_offset.to_string(),
        "checksum": batch.checksum.to_string(),
        "commit_offset": batch.commit.map(|it| it.to_string()),
        "payloads": payloads_to_json(&batch.payloads),
        "times": null,
    });
    add_marks(&mut object, &batch.payloads);
    object
}

fn add_marks(object: &mut Value, payloads: &Payloads) {
    let (marks, times): (Vec<Mark<'_>>, Vec<Option<u64>>) = match payloads.marks() {
        Some(marks) => marks.iter().unzip(),
        None => (vec![Mark::default(); payloads.len()], Vec::new()),
    };
    object["marks"] = marks.iter().map(|it| role_to_json(it.role)).collect();
    object["publishers"] = marks.iter().map(|it| it.publisher.map(to_hex)).collect();
    if payloads.marks().is_some_and(|it| it.times.is_some()) {
        object["times"] = times.iter().flatten().map(u64::to_string).collect();
    }
}

fn records_to_json(kind: ExtensionKind, m: &MarkedRecords) -> Value {
    let mut object = message_to_json(&Message::Records(m.records.clone()));
    add_marks(&mut object, &m.records.payloads);
    if kind != ExtensionKind::MarkedRecords {
        object["log"] = json!(m.records.log.code());
        object["commit_offset"] = json!(m.commit.map(|it| it.to_string()));
    }
    if let Some(generations) = &m.generations {
        let entry = |(generation, start): &(u64, u64)| {
            json!({
                "generation": generation.to_string(),
                "start_offset": start.to_string(),
            })
        };
        object["generations"] = generations.iter().map(entry).collect();
    }
    object
}

fn role_to_json(role: RecordRole) -> Value {
    match role {
        RecordRole::Plain => json!({"type": "none"}),
        RecordRole::Opens {
            producer,
            sequence,
            len,
        } => json!({
            "type": "opens",
            "producer_id": producer.to_string(),
            "sequence": sequence.to_string(),
            "len": len,
        }),
        RecordRole::Continues => json!({"type": "continues"}),
        RecordRole::GenerationStart => json!({"type": "generation-start"}),
        RecordRole::Commit => json!({"type": "commit"}),
    }
}

impl Object<'_> {
    pub(super) fn list(
        &self,
        field: &'static str,
        len: RangeInclusive<usize>,
    ) -> Result<&[Value], LineError> {
        match self.field(field)? {
            Value::Array(list) if len.contains(&list.len()) => Ok(list),
            _ => Err(wrong(field, "a list of a length that the frame allows")),
        }
    }

    fn condition(&self) -> Result<Option<CacheCondition>, LineError> {
        match self.str("type")? {
            "unconditional" => Ok(None),
            "absent" => Ok(Some(CacheCondition::Absent)),
            "version" => Ok(Some(CacheCondition::Version(self.number("version")?))),
            _ => Err(wrong("type", "unconditional, absent or version")),
        }
    }

    fn role(&self) -> Result<RecordRole, LineError> {
        Ok(match self.str("type")? {
            "none" => RecordRole::Plain,
            "opens" => RecordRole::Opens {
                producer: self.number("producer_id")?,
                sequence: self.number("sequence")?,
                len: self.number("len")?,
            },
            "continues" => RecordRole::Continues,
            "generation-start" => RecordRole::GenerationStart,
            "commit" => RecordRole::Commit,
            _ => return Err(wrong("type", "a type of mark")),
        })
    }

    /// The metadata of `count` records.
    fn marks(&self, kind: ExtensionKind, count: usize) -> Result<Option<Marks>, LineError> {
        let each = |field| self.list(field, count..=count);
        let mut section = Vec::new();
        for (mark, publisher) in each("marks")?.iter().zip(each("publishers")?) {
            let role = Object::of(mark, "marks")?.role()?;
            let publisher = match publisher {
                Value::Null => None,
                Value::String(hex) if hex.len() / 2 <= u8::MAX.into() => Some(from_hex(hex)?),
                _ => return Err(wrong("publishers", "null or up to 255 bytes in hex")),
            };
            let publisher = publisher.as_deref();
            Mark { role, publisher }.put(&mut section);
        }
        let mut times = (kind == ExtensionKind::TimedRecords).then(Vec::new);
        if let Some(times) = &mut times {
            for time in each("times")? {
                times.put_u64(number_of(time).ok_or(wrong("times", "a list of numbers"))?);
            }
        }
        Ok(Marks::of_frame(kind, section.into(), times.map(Into::into)))
    }

    fn publishes(&self) -> Result<VecDeque<ShardPublish>, LineError> {
        let read = |publish| {
            let mut publish = Object::of(publish, "publishes")?;
            ShardPublish::read(publish.correlation()?, &mut publish)
        };
        self.list("publishes", 0..=MAX_PUBLISHES)?
            .iter()
            .map(read)
            .collect()
    }

    fn generations(&self) -> Result<Vec<(u64, u64)>, LineError> {
        let entry = |it| {
            let it = Object::of(it, "generations")?;
            Ok((it.number("generation")?, it.number("start_offset")?))
        };
        let list = self.list("generations", 0..=MAX_GENERATIONS as usize)?;
        list.iter().map(entry).collect()
    }
}

impl ExtensionSource for Object<'_> {
    fn log_batches(&mut self) -> Result<Vec<LogBatch>, LineError> {
        let read = |it| {
            let mut it = Object::of(it, "batches")?;
            let mut batch = LogBatch::read(&mut it)?;
            let kind = match it.is_present("times_present", "times")? {
                true => ExtensionKind::TimedRecords,
                false => ExtensionKind::LabelledRecords,
            };
            let marks = it.marks(kind, batch.payloads.len())?;
            batch.payloads = batch.payloads.with_marks(marks);
            Ok(batch)
        };
        self.list("batches", 0..=MAX_SHARED_BATCHES)?
            .iter()
            .map(read)
            .collect()
    }

    fn batch_answers(&mut self) -> Result<Vec<BatchAnswer>, LineError> {
        let read = |it| BatchAnswer::read(&mut Object::of(it, "answers")?);
        self.list("answers", 0..=MAX_SHARED_BATCHES)?
            .iter()
            .map(read)
            .collect()
    }

    fn conditional_op(&mut self, correlation: CorrelationId) -> Result<Extension, LineError> {
        let mut op = self.bare_cache_op(correlation)?;
        let credential = Some(self.str("credential")?).filter(|it| !it.is_empty());
        op.credential = credential.map(Credential::new).transpose()?;
        let condition = self.object("condition")?.condition()?;
        Ok(Extension::ConditionalOp(op, condition))
    }

    fn marked_records(
        &mut self,
        kind: ExtensionKind,
        correlation: CorrelationId,
    ) -> Result<MarkedRecords, LineError> {
        let (log, commit) = match kind {
            ExtensionKind::MarkedRecords => (ReplicaLog::Stream, None),
            ExtensionKind::CommittedRecords => (self.log()?, Some(self.number("commit_offset")?)),
            _ => (
                self.log()?,
                self.optional("commit_present", "commit_offset", Self::u64)?,
            ),
        };
        let mut records = self.batch(correlation, log)?;
        let marks = self.marks(kind, records.payloads.len())?;
        records.payloads = records.payloads.with_marks(marks);
        let generations = (kind >= ExtensionKind::LabelledRecords).then(|| self.generations());
        Ok(MarkedRecords {
            records,
            commit,
            generations: generations.transpose()?,
        })
    }

    fn handle_publish(&mut self, correlation: CorrelationId) -> Result<Extension, LineError> {
        if !self.is_present("runs_present", "runs")? {
            return Ok(Extension::HandlePublishProbe(correlation));
        }
        let names = self.names()?;
        let mut runs = Vec::new();
        for run in self.list("runs", 0..=MAX_PUBLISHES)? {
            let mut run = Object::of(run, "runs")?;
            let read = |run: &mut Object<'_>, field| Ok(Credential::new(run.str(field)?)?);
            runs.push(PublishRun {
                handle: run.u32("handle")?,
                credential: run.optional("credential_present", "credential", read)?,
                publishes: run.publishes()?,
            });
        }
        if runs
            .iter()
            .map(|run| run.publishes.len().max(1))
            .sum::<usize>()
            > MAX_PUBLISHES
        {
            return Err(wrong("runs", "runs of at most 256 publishes together"));
        }
        Ok(Extension::HandlePublish(HandlePublish {
            correlation,
            names,
            runs,
        }))
    }

    fn run(&mut self, correlation: CorrelationId) -> Result<Extension, LineError> {
        if !self.is_present("sections_present", "sections")? {
            return Ok(Extension::RunProbe(correlation));
        }
        run::from_json(correlation, self).map(Extension::Run)
    }

    fn shared_run(&mut self, correlation: CorrelationId) -> Result<Extension, LineError> {
        if !self.is_present("sections_present", "sections")? {
            return Ok(Extension::SharedRunProbe(correlation));
        }
        run::shared_from_json(correlation, self).map(Extension::SharedRun)
    }

    fn run_answer(&mut self, correlation: CorrelationId) -> Result<RunAnswer, LineError> {
        run::answer_from_json(correlation, self)
    }

    fn multi_publish(&mut self, correlation: CorrelationId) -> Result<Extension, LineError> {
        let publishes = self.publishes()?;
        match publishes.front() {
            None => Ok(Extension::MultiPublishProbe(correlation)),
            Some(first) if first.correlation != correlation => {
                Err(wrong("correlation_id", "that of the first publish"))
            }
            Some(_) => Ok(Extension::MultiPublish(MultiPublish {
                names: self.names()?,
                credential: Credential::new(self.str("credential")?)?,
                publishes,
            })),
        }
    }
}
