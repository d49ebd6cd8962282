//! What commands need to verify an admin port, and the tokens that open one.

use std::path::Path;
use std::sync::Arc;

use felix_uring_protocol::text::without_byte_order_mark;
use ring::digest::{SHA256, digest};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore};

use super::{crypto_provider, files};

/// A shorter token could be guessed.
const MIN_TOKEN_CHARS: usize = 16;

/// Trusts the host's authorities, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`.
#[doc(hidden)]
pub fn system_client_config() -> Result<Arc<ClientConfig>, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    Ok(Arc::new(
        builder.with_root_certificates(roots).with_no_client_auth(),
    ))
}

/// The error names the file.
pub fn client_config(ca_file: &Path) -> Result<Arc<ClientConfig>, String> {
    let roots = files::roots(ca_file)?;
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| error.to_string())?;
    Ok(Arc::new(
        builder.with_root_certificates(roots).with_no_client_auth(),
    ))
}

/// One token a line, apart from comments; never empty. The error names the file and nothing in it.
pub fn read_tokens(path: &Path) -> Result<Vec<String>, String> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| format!("{} cannot be read: {error}", path.display()))?;
    let lines = without_byte_order_mark(text.as_str())
        .lines()
        .map(str::trim);
    // Not `//`, with which a token in base64 can begin.
    let lines = lines.filter(|it| !it.is_empty() && !it.starts_with(['#', ';']));
    let tokens: Vec<String> = lines.map(Into::into).collect();
    let is_fit =
        |it: &String| it.len() >= MIN_TOKEN_CHARS && it.bytes().all(|b| b.is_ascii_graphic());
    match !tokens.is_empty() && tokens.iter().all(is_fit) {
        true => Ok(tokens),
        false => Err(format!(
            "{} must hold one token a line, each of at least {MIN_TOKEN_CHARS} ASCII characters without spaces",
            path.display()
        )),
    }
}

/// Compares digests, so that the time it takes says nothing about the token.
pub fn is_same_token(known: &str, shown: &str) -> bool {
    digest(&SHA256, known.as_bytes()).as_ref() == digest(&SHA256, shown.as_bytes()).as_ref()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_is_no_token() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let comments = "\u{feff}#0123456789abcdef\r\n  # the scraper\n;0123456789abcdef\n";
        std::fs::write(&file, comments).unwrap();
        assert!(read_tokens(file.path()).is_err());
        std::fs::write(&file, format!("{comments}fedcba9876543210#")).unwrap();
        assert_eq!(read_tokens(file.path()).unwrap(), ["fedcba9876543210#"]);
    }
}
