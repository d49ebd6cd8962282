//! The files for TLS towards etcd. They are judged here, because etcd refuses an expired certificate
//! without saying why.

use std::path::{Path, PathBuf};

use super::check::{Demands, judge_pair, read_pair};
use super::{TlsFault, files};

/// PEM texts.
pub(crate) struct EtcdTls {
    pub ca: Vec<u8>,
    pub cert_and_key: Option<[Vec<u8>; 2]>,
}

impl EtcdTls {
    pub(crate) fn load(
        ca_file: &Path,
        pair: Option<&[PathBuf; 2]>,
        now_s: u64,
    ) -> Result<Self, TlsFault> {
        let ca = files::read(ca_file)?;
        files::certificates(ca_file, &ca)?;
        let demands = Demands {
            client: true,
            ..Demands::default()
        };
        let judged = pair.map(|[cert, key]| {
            let bytes = read_pair(cert, key)?;
            judge_pair(cert, key, &bytes, &demands, now_s).map(|_| [bytes.cert, bytes.key])
        });
        let cert_and_key = judged.transpose().map_err(|mut faults| faults.remove(0))?;
        Ok(Self { ca, cert_and_key })
    }
}
