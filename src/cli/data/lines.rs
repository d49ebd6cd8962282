//! Cuts the input of `publish` into records, and sorts them into a batch for each shard.

use std::collections::BTreeMap;
use std::io::{BufRead, ErrorKind, Read};
use std::ops::Range;

use bytes::Bytes;
use felix_uring_client::Layout;
use felix_uring_protocol::limits::MAX_RECORD_BYTES;
use felix_uring_protocol::text::without_byte_order_mark;
use felix_uring_protocol::wire::internal::Payloads;
use felix_uring_protocol::wire::routing::shard_for_key;

use super::import::{Destination, Dropped, Line, parse_json};

/// The most that one read takes, and so about the size of a batch.
pub(super) const READ_BYTES: usize = 256 << 10;
const MAX_LINES: usize = 4096;
const MAX_KEY_BYTES: usize = u16::MAX as usize;
/// JSON can take six bytes for one of a record.
const MAX_JSON_LINE_BYTES: usize = 6 * MAX_RECORD_BYTES as usize + 1024;

pub(super) enum Keys {
    Fixed(Option<Vec<u8>>),
    /// Each line up to this delimiter.
    Before(Vec<u8>),
    /// A key for each shard, so that a copied record keeps its shard.
    OfShards(Vec<[u8; 8]>),
}

impl Keys {
    pub(super) fn of_shards(Layout { shards, routing }: Layout) -> Self {
        let mut keys = BTreeMap::new();
        while keys.len() < shards as usize {
            let key: [u8; 8] = rand::random();
            keys.insert(shard_for_key(Some(&key), shards, routing), key);
        }
        Self::OfShards(keys.into_values().collect())
    }
}

pub(super) struct Batch {
    pub shard: u32,
    /// That of its first record. Keys are not stored, so it routes the others too.
    pub key: Option<Bytes>,
    pub payloads: Payloads,
    /// The numbers of its lines, from 1.
    pub lines: Vec<Range<u64>>,
}

pub(super) struct Splitter {
    pub keys: Keys,
    pub is_json: bool,
    pub layout: Layout,
    pub lines_done: u64,
    /// Each warning is printed once.
    pub warned_of: Vec<Dropped>,
}

/// Adds ascending line numbers to a list of ranges.
pub(super) fn add_lines(ranges: &mut Vec<Range<u64>>, more: Range<u64>) {
    match ranges.last_mut().filter(|last| last.end == more.start) {
        Some(last) => last.end = more.end,
        None => ranges.push(more),
    }
}

/// All of `input`, if that fits a record.
pub(super) fn read_whole(input: impl Read) -> Result<Vec<u8>, String> {
    let mut record = Vec::new();
    match input
        .take(u64::from(MAX_RECORD_BYTES) + 1)
        .read_to_end(&mut record)
    {
        Ok(bytes) if bytes <= MAX_RECORD_BYTES as usize => Ok(record),
        Ok(_) => Err(format!(
            "is longer than the {MAX_RECORD_BYTES} bytes of a record"
        )),
        Err(error) => Err(format!("cannot be read: {error}")),
    }
}

/// An error continues "line 7".
fn key_before<'a>(delimiter: &[u8], line: &'a [u8]) -> Result<&'a [u8], String> {
    let line = without_byte_order_mark(line);
    let Some(end) = memchr::memmem::find(line, delimiter) else {
        let delimiter = String::from_utf8_lossy(delimiter);
        return Err(format!(
            "lacks the key delimiter {delimiter:?}; correct the line or --key-delimiter"
        ));
    };
    Ok(&line[..end])
}

impl Splitter {
    /// The batches of the next records, without waiting for more than one; none at the end of the input.
    pub(super) fn read(&mut self, input: &mut impl BufRead) -> Result<Vec<Batch>, String> {
        loop {
            let before = self.lines_done;
            let batches = self.read_lines(input)?;
            if !batches.is_empty() || self.lines_done == before {
                return Ok(batches);
            }
        }
    }

    fn read_lines(&mut self, input: &mut impl BufRead) -> Result<Vec<Batch>, String> {
        let number = self.lines_done + 1;
        let unreadable = |error| format!("line {number} cannot be read: {error}");
        let longest = if self.is_json {
            MAX_JSON_LINE_BYTES
        } else {
            MAX_RECORD_BYTES as usize
        };
        let mut first = Vec::new();
        let buffer = loop {
            let buffer = match input.fill_buf() {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                buffer => buffer.map_err(unreadable)?,
            };
            let end = memchr::memchr(b'\n', buffer);
            let taken = end.unwrap_or(buffer.len());
            first.extend_from_slice(&buffer[..taken]);
            if first.len() > longest {
                return Err(format!(
                    "line {number} is longer than the {MAX_RECORD_BYTES} bytes of a record"
                ));
            }
            match end {
                Some(_) => break buffer,
                None if taken > 0 => input.consume(taken),
                None if first.is_empty() => return Ok(Vec::new()),
                None if number == 1
                    && self.is_text()
                    && first.trim_ascii_end().contains(&b'\r') =>
                {
                    return Err("the input has carriage returns but no newline; convert it with `tr '\\r' '\\n'`".into());
                }
                None => return self.one(&first),
            }
        };
        let (mut lines, mut start) = (Vec::new(), 0);
        for end in memchr::memchr_iter(b'\n', buffer).take(MAX_LINES) {
            let line = if start == 0 {
                &first
            } else {
                &buffer[start..end]
            };
            match self.decode(line) {
                Ok(line) => lines.push(line),
                // A refused line comes again as the first of the next read, so that all before it are published.
                Err(_) if start > 0 => break,
                Err(why) => return Err(why),
            }
            start = end + 1;
        }
        let batches = self.sort(&lines);
        input.consume(start);
        batches
    }

    /// The batch of a single line or file.
    pub(super) fn one(&mut self, line: &[u8]) -> Result<Vec<Batch>, String> {
        self.sort(&[self.decode(line)?])
    }

    /// `None` for a blank line of JSON or of keyed text. An error names the first line that is not sorted yet.
    fn decode<'a>(&self, line: &'a [u8]) -> Result<Option<Line<'a>>, String> {
        let number = self.lines_done + 1;
        self.check(line)
            .map_err(|why| format!("line {number} {why}"))
    }

    /// Whether lines are parsed, and not merely taken as bytes.
    fn is_text(&self) -> bool {
        self.is_json || matches!(self.keys, Keys::Before(_))
    }

    /// Parses a line, and refuses it unless it can be routed. An error continues "line 7".
    fn check<'a>(&self, line: &'a [u8]) -> Result<Option<Line<'a>>, String> {
        let is_utf16 = matches!(line, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
        if self.is_text() && is_utf16 && self.lines_done == 0 {
            return Err(
                "begins as UTF-16 text does; convert it with `iconv -f UTF-16 -t UTF-8`".into(),
            );
        }
        let record = if self.is_json {
            let Some(record) = parse_json(line)? else {
                return Ok(None);
            };
            record
        } else if self.is_text() && without_byte_order_mark(line).trim_ascii().is_empty() {
            return Ok(None);
        } else {
            Line {
                payload: line.into(),
                destination: Destination::Partition(0),
                dropped: Vec::new(),
            }
        };
        if record.payload.len() > MAX_RECORD_BYTES as usize {
            return Err(format!(
                "is longer than the {MAX_RECORD_BYTES} bytes of a record"
            ));
        }
        if self
            .key_of(&record)?
            .is_some_and(|key| key.len() > MAX_KEY_BYTES)
        {
            return Err(format!(
                "has a key that is longer than {MAX_KEY_BYTES} bytes"
            ));
        }
        Ok(Some(record))
    }

    /// An error continues "line 7".
    fn key_of<'a>(&'a self, record: &'a Line) -> Result<Option<&'a [u8]>, String> {
        Ok(match &self.keys {
            Keys::Fixed(key) => key.as_deref().map(without_byte_order_mark),
            // A key only selects the shard, so with one shard no line can go astray.
            Keys::Before(_) if self.layout.shards == 1 => None,
            Keys::Before(delimiter) => Some(key_before(delimiter, &record.payload)?),
            Keys::OfShards(keys) => Some(match &record.destination {
                Destination::Key(key) => key,
                Destination::Partition(partition) => &keys[*partition as usize % keys.len()],
                Destination::Shard { shard, source } => {
                    self.refuse_split(*shard, *source)?;
                    &keys[*shard as usize % keys.len()]
                }
            }),
        })
    }

    /// Fails if a record from `shard` of another stream may land apart from later records with its key.
    fn refuse_split(&self, shard: u32, source: Option<Layout>) -> Result<(), String> {
        let target = self.layout;
        let origin = match source {
            Some(source) if !target.keeps_keys_of(source) => {
                format!("a stream with {source}, and this one has {target}")
            }
            None if shard >= target.shards && target.shards > 1 => {
                format!("shard {shard}, and this stream has {target}")
            }
            Some(_) | None => return Ok(()),
        };
        Err(format!(
            "comes from {origin}, so the copy would split keys: new records of a key would go to another shard than \
             its copies. Use --key-delimiter, or give each line a `key` field, as with \
             `jq -c '.key = (.payload | fromjson.id)'`. If the records have no keys, use `jq -c '.partition = .shard | del(.shard)'`"
        ))
    }

    fn warn_of_dropped(&mut self, number: u64, line: &Line) {
        for dropped in &line.dropped {
            if !self.warned_of.contains(dropped) {
                self.warned_of.push(*dropped);
                eprintln!("warning: line {number} {}", dropped.warning());
            }
        }
    }

    fn sort(&mut self, records: &[Option<Line>]) -> Result<Vec<Batch>, String> {
        if self.is_json {
            for (number, record) in (self.lines_done + 1..).zip(records) {
                if let Some(line) = record {
                    self.warn_of_dropped(number, line);
                }
            }
        }
        let mut by_shard = BTreeMap::new();
        for (number, record) in (self.lines_done + 1..).zip(records) {
            let Some(record) = record else { continue };
            let key = self.key_of(record)?;
            let shard = self.layout.shard_of(key);
            let (_, records, lines) =
                by_shard
                    .entry(shard)
                    .or_insert((key, Vec::new(), Vec::new()));
            records.push(&*record.payload);
            add_lines(lines, number..number + 1);
        }
        let mut batches = Vec::new();
        for (shard, (key, records, lines)) in by_shard {
            let payloads =
                Payloads::from_slices(records.iter().copied()).map_err(|it| it.to_string())?;
            batches.push(Batch {
                shard,
                key: key.map(Bytes::copy_from_slice),
                payloads,
                lines,
            });
        }
        self.lines_done += records.len() as u64;
        Ok(batches)
    }
}

#[cfg(test)]
mod tests {
    use felix_uring_protocol::wire::routing::Routing;
    use proptest::prelude::*;

    use super::*;

    /// The number, shard and payload of each record in JSON lines, of which a read gets `capacity` bytes.
    fn read_json(text: &str, capacity: usize) -> Result<Vec<(u64, u32, String)>, String> {
        let layout = Layout {
            shards: 4,
            routing: Routing::Modulo,
        };
        let mut splitter = Splitter {
            keys: Keys::of_shards(layout),
            is_json: true,
            layout,
            lines_done: 0,
            warned_of: Vec::new(),
        };
        let mut input = std::io::BufReader::with_capacity(capacity, text.as_bytes());
        let mut found = Vec::new();
        while let batches @ [_, ..] = &splitter.read(&mut input)?[..] {
            for batch in batches {
                let numbers = batch.lines.iter().cloned().flatten();
                let payloads = batch.payloads.iter().map(String::from_utf8_lossy);
                found.extend(
                    numbers
                        .zip(payloads)
                        .map(|(n, it)| (n, batch.shard, it.into())),
                );
            }
        }
        found.sort();
        Ok(found)
    }

    #[test]
    fn json_lines_may_be_blank_or_have_a_byte_order_mark() {
        let text = "\u{feff}{\"payload\":\"a\"}\r\n\r\n \n\u{feff}{\"payload\":\"b\"}\n\n";
        for capacity in [1, 7, 1000] {
            let expected = vec![(1, 0, "a".into()), (4, 0, "b".into())];
            assert_eq!(read_json(text, capacity), Ok(expected));
            let error = read_json("\n\n[\n", capacity).unwrap_err();
            assert!(error.starts_with("line 3 is not a record"), "{error}");
        }
    }

    #[test]
    fn a_dump_of_another_tool_keeps_its_keys_or_partitions() {
        let shard_of = |line: &str| read_json(line, 1000).map(|found| found[0].1);
        let of_key = |key: &str| Ok(shard_for_key(Some(key.as_bytes()), 4, Routing::Modulo));
        for key in ["ann", "bob", "cy", "7"] {
            let line = format!(r#"{{"partition":2,"key":"{key}","payload":""}}"#);
            assert_eq!(shard_of(&line), of_key(key));
        }
        assert_eq!(shard_of(r#"{"key":7,"payload":""}"#), of_key("7"));
        assert_eq!(
            shard_of(r#"{"partition":6,"key":null,"payload":""}"#),
            Ok(2)
        );
        assert_eq!(
            shard_of(r#"{"shard":3,"key":"ann","payload":""}"#),
            of_key("ann")
        );
        assert!(shard_of(r#"{"key":{"id":1},"payload":""}"#).is_err());
    }

    proptest! {
        #[test]
        fn every_line_keeps_its_number_and_shard_however_reads_cut_it(text in "([ab]{0,3},[ab,\r]{0,4}\n){0,9}(a,b?)?", capacity in 1..20usize) {
            let (shards, routing) = (3, Routing::Modulo);
            let mut splitter = Splitter { keys: Keys::Before(b",".into()), is_json: false, layout: Layout { shards, routing }, lines_done: 0, warned_of: Vec::new() };
            let mut input = std::io::BufReader::with_capacity(capacity, text.as_bytes());
            let mut found = Vec::new();
            while let batches @ [_, ..] = &splitter.read(&mut input).unwrap()[..] {
                for batch in batches {
                    let shard = shard_for_key(batch.key.as_deref(), shards, routing);
                    let lines = batch.lines.iter().cloned().flatten().zip(batch.payloads.iter());
                    found.extend(lines.map(|(number, line)| (number, shard, line.to_vec())));
                }
            }
            found.sort();
            let expected = (1..).zip(text.split_terminator('\n')).map(|(number, line)| {
                let key = line.split(',').next();
                (number, shard_for_key(key.map(str::as_bytes), shards, routing), line.into())
            });
            prop_assert_eq!(found, Vec::from_iter(expected));
        }
    }
}
