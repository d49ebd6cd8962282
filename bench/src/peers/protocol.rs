//! As much of the Redis and NATS protocols as it takes to append to a stream, to ask for its length, and to read
//! from Redis.

use anyhow::{Context, Result, bail, ensure};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Peer {
    Redis,
    Nats,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Incoming<'a> {
    /// A success reply to the connection's oldest unanswered request.
    Reply(&'a [u8]),
    /// So many elements follow, each a reply or an array.
    Array(usize),
    Ping,
    Notice,
}

impl Peer {
    /// What the client sends first on connection number `conn`. On NATS this subscribes to `r{conn}`, the reply subject
    /// of the connection's requests.
    pub(super) fn hello(self, conn: usize) -> String {
        match self {
            Self::Redis => String::new(),
            Self::Nats => format!("CONNECT {{\"verbose\":false}}\r\nSUB r{conn} 1\r\n"),
        }
    }

    /// The part of an append request that precedes a record of `bytes` bytes. The caller adds the record and CRLF.
    pub(super) fn append_header(self, conn: usize, stream: u32, bytes: usize) -> String {
        let name = format!("s{stream}");
        match self {
            Self::Redis => format!(
                "*5\r\n$4\r\nXADD\r\n${}\r\n{name}\r\n$1\r\n*\r\n$1\r\nv\r\n${bytes}\r\n",
                name.len()
            ),
            Self::Nats => format!("PUB {name} r{conn} {bytes}\r\n"),
        }
    }

    /// The request for a stream's length. On NATS it is a create request, which is idempotent and returns the stream's
    /// state.
    pub(super) fn length_request(self, conn: usize, stream: u32) -> String {
        let config = format!(r#"{{"name":"s{stream}","subjects":["s{stream}"],"storage":"file"}}"#);
        match self {
            Self::Redis => format!("XLEN s{stream}\r\n"),
            Self::Nats => format!(
                "PUB $JS.API.STREAM.CREATE.s{stream} r{conn} {}\r\n{config}\r\n",
                config.len()
            ),
        }
    }

    pub(super) fn length(self, reply: &[u8]) -> Result<u64> {
        let reply: serde_json::Value = serde_json::from_slice(reply)?;
        let length = match self {
            Self::Redis => &reply,
            Self::Nats => &reply["state"]["messages"],
        };
        length
            .as_u64()
            .with_context(|| format!("no stream length in {reply}"))
    }

    /// Takes the first message off `input`, if it is complete.
    pub(super) fn next<'a>(self, input: &mut &'a [u8]) -> Result<Option<Incoming<'a>>> {
        let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
            return Ok(None);
        };
        let (line, mut rest) = (input[..end].trim_ascii_end(), &input[end + 1..]);
        let message = match (self, line) {
            (Self::Redis, [b':' | b'+', text @ ..]) => Incoming::Reply(text),
            (Self::Redis, [b'*', length @ ..]) => {
                Incoming::Array(std::str::from_utf8(length)?.parse()?)
            }
            (Self::Redis, [b'$', words @ ..]) | (Self::Nats, [b'M', b'S', b'G', words @ ..]) => {
                let length = words
                    .rsplit(|byte| *byte == b' ')
                    .next()
                    .unwrap_or_default();
                let length: u16 = std::str::from_utf8(length)?.parse()?;
                let Some((body, after)) = rest.split_at_checked(usize::from(length) + 2) else {
                    return Ok(None);
                };
                ensure!(
                    self == Self::Redis || !body.starts_with(b"{\"error\""),
                    "{}",
                    String::from_utf8_lossy(body)
                );
                rest = after;
                Incoming::Reply(&body[..length.into()])
            }
            (Self::Nats, b"PING") => Incoming::Ping,
            (Self::Nats, _) if line.starts_with(b"INFO ") => Incoming::Notice,
            _ => bail!("{}", String::from_utf8_lossy(line)),
        };
        *input = rest;
        Ok(Some(message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_success_counts() {
        for (peer, reply, refusal) in [
            (Peer::Redis, "$3\r\n1-0\r\n", "-MISCONF no space\r\n"),
            (
                Peer::Nats,
                "MSG r0 1 3\r\n1-0\r\n",
                "MSG r0 1 12\r\n{\"error\":{}}\r\n",
            ),
        ] {
            let mut reply = reply.as_bytes();
            for cut in 0..reply.len() {
                let mut part = &reply[..cut];
                assert_eq!((peer.next(&mut part).unwrap(), part.len()), (None, cut));
            }
            assert_eq!(
                peer.next(&mut reply).unwrap(),
                Some(Incoming::Reply(b"1-0"))
            );
            assert!(reply.is_empty());
            assert!(peer.next(&mut refusal.as_bytes()).is_err());
        }
    }
}
