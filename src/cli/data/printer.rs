//! `consume` without a group: prints what a [`Reader`] delivers.

use std::io::Write;

use felix_uring_client::{Client, Reader, Record, Start, each_shard};
use felix_uring_protocol::exit::output_error;

use super::consume::Consume;
use super::print::Format;
use super::{CommandError, Exit, Result};

struct Printer<'a> {
    out: &'a mut dyn Write,
    format: Format,
    text: Vec<u8>,
    /// What remains of `--count`.
    left: u64,
}

impl Printer<'_> {
    /// After the last record of `--count`, ends the command as quietly as a closed pipe does.
    fn print(&mut self, records: impl Iterator<Item = Record>) -> Result<()> {
        self.text.clear();
        for record in records.take(self.left as usize) {
            self.format
                .write_line(&mut self.text, &record)
                .map_err(output_error)?;
            self.left -= 1;
        }
        self.out.write_all(&self.text).map_err(output_error)?;
        self.out.flush().map_err(output_error)?;
        if self.left == 0 {
            return Err(CommandError::new(Exit::Done, ""));
        }
        Ok(())
    }
}

pub(super) async fn run(args: &Consume, client: &Client, out: &mut dyn Write) -> Result<()> {
    let shards = client.shards(args.shard)?;
    let from = args.from.dated(client, shards.start).await?;
    let mut now_us = from.now_us;
    let mut until = None;
    if let Some(given) = args.until {
        let dated = given.dated(client, shards.start).await?;
        until = Some(dated.position);
        now_us = dated.now_us.or(now_us);
    }
    for position in until.iter().chain([&from.position]) {
        position.check_shards(&shards, "--shard")?;
    }
    let mut printer = Printer {
        out,
        format: Format::of(client, args.json).await?,
        text: Vec::new(),
        left: args.count.unwrap_or(u64::MAX),
    };
    let mut print = |records: &mut dyn Iterator<Item = Record>| Ok(printer.print(records)?);
    let mut reader = Reader::new(client, now_us, &mut print);
    reader.until = until;
    reader.follows = args.follow;
    let start = args.last.map_or(Start::At(from.position), Start::Last);
    let cursors = each_shard(shards, async |shard| reader.cursor(shard, start).await).await?;
    Ok(reader.run(cursors).await?)
}
