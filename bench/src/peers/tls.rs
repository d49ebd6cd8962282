//! TLS over a non-blocking TCP socket, for a peer that is to pay for encryption as this broker does.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use felix_uring_server::tls::{DevCa, IssueRequest};
use rustls::{ClientConfig, ClientConnection};

use crate::client::trust;

/// The names of a server's files in its directory.
pub(super) const CA_FILE: &str = "ca.pem";
pub(super) const CERT_FILE: &str = "cert.pem";
pub(super) const KEY_FILE: &str = "key.pem";

const SERVER_NAME: &str = "localhost";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most ciphertext that one system call reads. By itself, rustls would read 4 KiB at a time.
const READ_BYTES: usize = 64 << 10;

/// Writes a server's certificate and key to `dir`, and returns the configuration of a client that trusts them.
pub(super) fn issue_certificate(dir: &Path) -> Result<Arc<ClientConfig>> {
    let ca = DevCa::generate("felix-bench peers")?;
    let issued = ca.issue(&IssueRequest::for_broker(&[SERVER_NAME.into()], 30))?;
    std::fs::write(dir.join(CA_FILE), ca.cert_pem())?;
    std::fs::write(dir.join(CERT_FILE), issued.cert_pem)?;
    std::fs::write(dir.join(KEY_FILE), issued.key_pem)?;
    let mut config = Arc::unwrap_or_clone(trust(&dir.join(CA_FILE))?);
    config.alpn_protocols.clear();
    Ok(Arc::new(config))
}

pub(super) struct Session {
    tls: ClientConnection,
    ciphertext: Vec<u8>,
}

impl Session {
    /// Completes the handshake on a socket that still blocks, so that none of it falls into the measured time.
    pub(super) fn connect(config: Arc<ClientConfig>, socket: &mut TcpStream) -> Result<Self> {
        let mut tls = ClientConnection::new(config, SERVER_NAME.try_into()?)?;
        // The batches in flight bound what is buffered.
        tls.set_buffer_limit(None);
        socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        while tls.is_handshaking() {
            tls.complete_io(socket)?;
        }
        Ok(Self {
            tls,
            ciphertext: vec![0; READ_BYTES],
        })
    }

    /// Encrypts all of `plaintext`, and writes as much as the socket accepts.
    pub(super) fn write(&mut self, socket: &mut impl Write, plaintext: &[u8]) -> io::Result<()> {
        self.tls.writer().write_all(plaintext)?;
        while self.has_unsent() {
            match self.tls.write_tls(socket) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                written => written?,
            };
        }
        Ok(())
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.tls.wants_write()
    }

    /// Reads the socket once, and decrypts all complete records, since no later poll would announce them. `plaintext`
    /// needs room for `READ_BYTES` and one record. As on a socket, 0 means the end, and `WouldBlock` nothing yet.
    pub(super) fn read(
        &mut self,
        socket: &mut impl Read,
        plaintext: &mut [u8],
    ) -> io::Result<usize> {
        let received = socket.read(&mut self.ciphertext)?;
        let mut ciphertext = &self.ciphertext[..received];
        let mut is_closed = received == 0;
        let mut filled = 0;
        while !ciphertext.is_empty() && !is_closed {
            self.tls.read_tls(&mut ciphertext)?;
            let state = self.tls.process_new_packets().map_err(io::Error::other)?;
            let end = filled + state.plaintext_bytes_to_read();
            let room = plaintext
                .get_mut(filled..end)
                .ok_or_else(|| io::Error::other("a reply is too long"))?;
            self.tls.reader().read_exact(room)?;
            filled = end;
            is_closed = state.peer_has_closed();
        }
        if filled == 0 && !is_closed {
            return Err(ErrorKind::WouldBlock.into());
        }
        Ok(filled)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use felix_uring_server::tls::{ClientCertSource, ClientTls};
    use rustls::{ServerConnection, StreamOwned};

    use super::*;
    use crate::net::now_s;

    /// A session, and a thread that reads `bytes` bytes from it, sends them back, and ends the session.
    fn echo(bytes: usize) -> (Session, TcpStream, std::thread::JoinHandle<()>) {
        let dir = tempfile::tempdir().unwrap();
        let config = issue_certificate(dir.path()).unwrap();
        let source = ClientCertSource::Files {
            cert: dir.path().join(CERT_FILE),
            key: dir.path().join(KEY_FILE),
        };
        let served = ClientTls::load(&source, now_s()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let server = std::thread::spawn(move || {
            let tls = ServerConnection::new(served.without_alpn().clone()).unwrap();
            let mut stream = StreamOwned::new(tls, listener.accept().unwrap().0);
            let mut received = vec![0; bytes];
            stream.read_exact(&mut received).unwrap();
            stream.write_all(&received).unwrap();
            stream.conn.send_close_notify();
            stream.flush().unwrap();
        });
        let session = Session::connect(config, &mut socket).unwrap();
        socket.set_read_timeout(None).unwrap();
        (session, socket, server)
    }

    struct FullSocket;

    impl Write for FullSocket {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(ErrorKind::WouldBlock.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn bytes_outlast_a_full_socket_and_reads_that_split_records() {
        let sent = Vec::from_iter((0..100_000u32).flat_map(u32::to_be_bytes));
        for read_bytes in [1000, READ_BYTES as u64] {
            let (mut session, mut socket, server) = echo(sent.len());
            session.write(&mut FullSocket, &sent).unwrap();
            assert!(session.has_unsent());
            session.write(&mut socket, &[]).unwrap();
            assert!(!session.has_unsent());
            let mut echoed = Vec::new();
            let mut plaintext = vec![0; 2 * READ_BYTES];
            loop {
                match session.read(&mut (&socket).take(read_bytes), &mut plaintext) {
                    Ok(0) => break,
                    Ok(filled) => echoed.extend_from_slice(&plaintext[..filled]),
                    Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
                }
            }
            assert!(echoed == sent);
            server.join().unwrap();
        }
    }
}
