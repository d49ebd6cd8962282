//! The workers of the `group` command on a Redis stream, with XREADGROUP and XACK.

use std::net::SocketAddr;
use std::ops::Range;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::try_join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use super::protocol::Peer;
use super::server::Server;
use crate::group::{Claimed, Phase, PhaseResult, Queue, Workload, run_phase};
use crate::record::RecordMaker;

pub(super) async fn run(server: &Server, workload: &Workload, phase: Phase) -> Result<PhaseResult> {
    let workers = (0..workload.workers).map(|_| Connection::open(server.addr));
    let queue = RedisQueue {
        publisher: Connection::open(server.addr).await?,
        workers: try_join_all(workers).await?,
    };
    let create = b"XGROUP CREATE s0 g $ MKSTREAM\r\n";
    queue.publisher.call(create, 1).await?;
    run_phase(&queue, workload, phase, 1, &|| server.cpu_seconds()).await
}

struct RedisQueue {
    publisher: Connection,
    workers: Vec<Connection>,
}

impl Queue for RedisQueue {
    type Id = Bytes;

    async fn publish(
        &self,
        shard: u32,
        maker: &RecordMaker,
        sequences: Range<u64>,
    ) -> Result<Option<u64>> {
        let header = Peer::Redis.append_header(0, shard, maker.payload_bytes());
        let mut requests = BytesMut::new();
        for sequence in sequences.clone() {
            requests.extend_from_slice(header.as_bytes());
            maker.put(&mut requests, 0, shard, sequence);
            requests.extend_from_slice(b"\r\n");
        }
        let replies = self.publisher.call(&requests, sequences.count());
        replies.await.map(|_| None)
    }

    async fn poll(&self, worker: u32, shard: u32, most: u32) -> Result<Vec<Claimed<Bytes>>> {
        let request =
            format!("XREADGROUP GROUP g w{worker} COUNT {most} BLOCK 20 STREAMS s{shard} >\r\n");
        let reply = self.workers[worker as usize].call(request.as_bytes(), 1);
        let values = reply.await?;
        // The stream's name comes first. Each record is an id, a field's name and its value.
        let records = values.get(1..).unwrap_or_default().as_chunks().0.iter();
        let claimed = records.map(|[id, _, payload]| Claimed {
            id: id.clone(),
            payload: payload.clone(),
        });
        Ok(claimed.collect())
    }

    async fn ack(&self, worker: u32, shard: u32, records: &[Claimed<Bytes>]) -> Result<bool> {
        let stream = format!("s{shard}");
        let head = format!(
            "*4\r\n$4\r\nXACK\r\n${}\r\n{stream}\r\n$1\r\ng\r\n",
            stream.len()
        );
        let mut requests = Vec::new();
        for Claimed { id, .. } in records {
            let length = format!("${}\r\n", id.len());
            requests.extend([head.as_bytes(), length.as_bytes(), id, b"\r\n"].concat());
        }
        let replies = self.workers[worker as usize].call(&requests, records.len());
        Ok(replies.await?.iter().all(|count| count == "1"))
    }

    async fn pending(&self, shard: u32) -> Result<u64> {
        let request = format!("XPENDING s{shard} g\r\n");
        let values = self.publisher.call(request.as_bytes(), 1).await?;
        let count = values.first().context("XPENDING returned nothing")?;
        Ok(std::str::from_utf8(count)?.parse()?)
    }
}

/// A socket, and what has been read from it but not yet parsed.
struct Connection(Mutex<(TcpStream, BytesMut)>);

impl Connection {
    async fn open(addr: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(addr).await?;
        socket.set_nodelay(true)?;
        Ok(Self(Mutex::new((socket, BytesMut::new()))))
    }

    /// Sends `count` requests. Returns the numbers and strings of their replies in order, without the nesting.
    async fn call(&self, requests: &[u8], count: usize) -> Result<Vec<Bytes>> {
        let (socket, input) = &mut *self.0.lock().await;
        socket.write_all(requests).await?;
        let (mut due, mut values) = (count, Vec::new());
        while due > 0 {
            match take_element(input)? {
                Some(Element::Array(length)) => due += length,
                Some(Element::Value(value)) => values.push(value),
                None => {
                    input.reserve(16 << 10);
                    let read = socket.read_buf(input).await?;
                    ensure!(read > 0, "the server closed a connection");
                    continue;
                }
            }
            due -= 1;
        }
        Ok(values)
    }
}

enum Element {
    /// So many elements follow. A null is an empty array.
    Array(usize),
    Value(Bytes),
}

/// Takes the first element of a reply off `input`, if it is complete.
fn take_element(input: &mut BytesMut) -> Result<Option<Element>> {
    let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
        return Ok(None);
    };
    let number = |digits: &[u8]| Ok::<usize, anyhow::Error>(std::str::from_utf8(digits)?.parse()?);
    let (element, bytes) = match input[..end].trim_ascii_end() {
        b"*-1" | b"$-1" => (Element::Array(0), end + 1),
        [b'*', length @ ..] => (Element::Array(number(length)?), end + 1),
        [b':' | b'+', text @ ..] => (Element::Value(Bytes::copy_from_slice(text)), end + 1),
        [b'$', length @ ..] => {
            let body = end + 1..end + 1 + number(length)?;
            if input.len() < body.end + 2 {
                return Ok(None);
            }
            let bytes = body.end + 2;
            (Element::Value(Bytes::copy_from_slice(&input[body])), bytes)
        }
        line => bail!("{}", String::from_utf8_lossy(line)),
    };
    input.advance(bytes);
    Ok(Some(element))
}
