//! The JSON form of records with their marks.

use bytes::BufMut;
use serde_json::{Value, json};

use super::{LineError, Object, number_of, payloads_to_json, records_to_json, wrong};
use crate::ids::CorrelationId;
use crate::wire::internal::hex::{from_hex, to_hex};
use crate::wire::internal::marked_records::MAX_GENERATIONS;
use crate::wire::internal::source::FieldSource;
use crate::wire::internal::{
    Kind, LogBatch, Mark, MarkedRecords, Marks, Payloads, RecordRole, ReplicaLog,
};

pub(super) fn batch_to_json(batch: &LogBatch) -> Value {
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

pub(super) fn marked_to_json(m: &MarkedRecords) -> Value {
    let mut object = records_to_json(&m.records);
    add_marks(&mut object, &m.records.payloads);
    if m.kind() != Kind::MarkedRecords {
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
    fn marks(&self, kind: Kind, count: usize) -> Result<Option<Marks>, LineError> {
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
        let mut times = (kind == Kind::TimedRecords).then(Vec::new);
        if let Some(times) = &mut times {
            for time in each("times")? {
                times.put_u64(number_of(time).ok_or(wrong("times", "a list of numbers"))?);
            }
        }
        Ok(Marks::of_frame(kind, section.into(), times.map(Into::into)))
    }

    fn generations(&self) -> Result<Box<[(u64, u64)]>, LineError> {
        let entry = |it| {
            let it = Object::of(it, "generations")?;
            Ok((it.number("generation")?, it.number("start_offset")?))
        };
        let list = self.list("generations", 0..=MAX_GENERATIONS as usize)?;
        list.iter().map(entry).collect()
    }

    pub(super) fn log_batch(&mut self) -> Result<LogBatch, LineError> {
        let mut batch = LogBatch::read(self)?;
        let kind = if self.is_present("times_present", "times")? {
            Kind::TimedRecords
        } else {
            Kind::LabelledRecords
        };
        let marks = self.marks(kind, batch.payloads.len())?;
        batch.payloads = batch.payloads.with_marks(marks);
        Ok(batch)
    }

    pub(super) fn records_with_marks(
        &mut self,
        kind: Kind,
        correlation: CorrelationId,
    ) -> Result<MarkedRecords, LineError> {
        let (log, commit) = match kind {
            Kind::MarkedRecords => (ReplicaLog::Stream, None),
            Kind::CommittedRecords => (self.log()?, Some(self.number("commit_offset")?)),
            _ => (
                self.log()?,
                self.optional("commit_present", "commit_offset", Self::u64)?,
            ),
        };
        let mut records = self.batch(correlation, log)?;
        let marks = self.marks(kind, records.payloads.len())?;
        records.payloads = records.payloads.with_marks(marks);
        let generations = (kind >= Kind::LabelledRecords).then(|| self.generations());
        Ok(MarkedRecords {
            records,
            commit,
            generations: generations.transpose()?,
        })
    }
}
