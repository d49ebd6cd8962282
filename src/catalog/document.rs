//! The TOML of a catalog, parsed in pieces: the parser needs over thirty bytes of memory for each byte of text.
//!
//! After the first mebibyte, the tables of streams, caches and assignments are cut out and parsed in batches.

use std::ops::Range;

use toml::de::{DeTable, DeValue};

use super::fault::{Faults, MAX_ERRORS};
use super::parse::{MAX_NODES, MAX_SHARDS_IN_ALL};
use super::section::Section;

const PIECE_BYTES: usize = 1 << 20;
/// A longer text is first parsed only up to this size, so that a large file that is not a catalog is rejected cheaply.
const SAMPLE_BYTES: usize = 4 * PIECE_BYTES;
const PARSER_BYTES_PER_BYTE: usize = 32;
/// The tables that can be parsed separately, because they have no subtables.
const CUT_OUT: [&str; 3] = ["stream", "cache", "assignment"];

/// Consecutive TOML tables with the same name, which is one of `CUT_OUT`.
struct Piece {
    key: &'static str,
    bytes: Range<usize>,
    lines_before: u32,
}

pub(super) struct Document<'a> {
    text: &'a str,
    /// The text with empty lines in place of the pieces.
    pub rest: String,
    pieces: Vec<Piece>,
}

impl<'a> Document<'a> {
    pub(super) fn split(text: &'a str, faults: &mut Faults) -> Self {
        let (mut rest, mut pieces) = (String::new(), Vec::<Piece>::new());
        let (mut at, mut is_cut, mut counts) = (0, false, [0; 3]);
        for (lines_before, line) in (0..).zip(text.split_inclusive('\n')) {
            if let Some(header) = line.trim_start().strip_prefix('[') {
                let name = header.strip_prefix('[').and_then(|it| it.split_once("]]"));
                let kind =
                    name.and_then(|(name, _)| CUT_OUT.iter().position(|key| *key == name.trim()));
                is_cut = kind.is_some() && at >= PIECE_BYTES;
                if let Some(kind) = kind {
                    counts[kind] += 1;
                    let key = CUT_OUT[kind];
                    let goes_on = |last: &Piece| {
                        last.key == key && last.bytes.end == at && last.bytes.len() < PIECE_BYTES
                    };
                    if is_cut && !pieces.last().is_some_and(goes_on) {
                        pieces.push(Piece {
                            key,
                            bytes: at..at,
                            lines_before,
                        });
                    }
                }
            }
            if counts[2].max(counts[0] + counts[1]) > MAX_SHARDS_IN_ALL {
                faults.at(
                    lines_before + 1,
                    "the catalog has too many streams, caches or assignments",
                    format!("use at most {MAX_SHARDS_IN_ALL} shards"),
                );
                break;
            }
            at += line.len();
            match pieces.last_mut().filter(|_| is_cut) {
                Some(piece) => {
                    piece.bytes.end = at;
                    rest.push('\n');
                }
                None => rest += line,
            }
        }
        Self { text, rest, pieces }
    }

    /// Visits the tables named `title` in file order. Stops early once `faults` has reached its limit of errors.
    pub(super) fn visit(
        &self,
        root: &mut Section,
        faults: &mut Faults,
        title: &'static str,
        mut visit: impl FnMut(Section, &mut Faults),
    ) {
        let key = title.trim_matches(['[', ']']);
        let mut visit_all = |root: &mut Section, faults: &mut Faults| {
            for section in root.tables(faults, key, title) {
                visit(section, faults);
            }
        };
        visit_all(root, faults);
        for piece in self.pieces.iter().filter(|piece| piece.key == key) {
            if faults.is_full() {
                break;
            }
            let text = &self.text[piece.bytes.clone()];
            faults.within(text, piece.lines_before, |faults| {
                if let Some(table) = parse(text, faults) {
                    visit_all(&mut Section::new("the catalog", 1, &table), faults);
                }
            });
        }
    }
}

/// Returns `None` after a syntax error, since keys that seem missing from a broken file are not worth reporting.
pub(super) fn parse<'i>(mut text: &'i str, faults: &mut Faults) -> Option<DeTable<'i>> {
    if let Some(sample) = (SAMPLE_BYTES..text.len()).find_map(|end| text.get(..end)) {
        let (table, syntax) = DeTable::parse_recoverable(sample);
        let needed = text.len() * PARSER_BYTES_PER_BYTE;
        if syntax.len() > MAX_ERRORS || sample.trim_start().starts_with('{') {
            text = sample;
        } else if is_oversized(table.get_ref()) {
            faults.whole(
                format!("there are over {MAX_NODES} nodes, or as many keys in one table"),
                "check that this is the right file",
            );
            return None;
        } else if std::hint::black_box(&mut Vec::<u8>::new())
            .try_reserve(needed)
            .is_err()
        {
            faults.whole(
                format!("there is no memory to parse it ({} MiB)", needed >> 20),
                "write [[stream]], [[cache]] and [[assignment]] tables, which are parsed in pieces",
            );
            return None;
        }
    }
    let (table, mut syntax) = DeTable::parse_recoverable(text);
    // One typo can cause several errors on its line; report the first.
    syntax.dedup_by_key(|error| error.span().map(|span| faults.line_of(span.start)));
    for error in syntax.iter().take(MAX_ERRORS + 1) {
        let (line, cause, remedy) = faults.syntax(text, error);
        faults.at(line, cause, remedy);
    }
    syntax.is_empty().then(|| table.into_inner())
}

fn is_oversized(table: &DeTable) -> bool {
    let holds_one = |value: &DeValue| value.as_table().is_some_and(is_oversized);
    table.len() > MAX_NODES
        || table
            .iter()
            .any(|(key, value)| match value.get_ref().as_array() {
                Some(array) if key.get_ref() == "node" && array.len() > MAX_NODES => true,
                Some(array) => array.iter().any(|it| holds_one(it.get_ref())),
                None => holds_one(value.get_ref()),
            })
}
