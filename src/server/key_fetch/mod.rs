//! Fetches a key set, from its URL or by an issuer's discovery document.

mod http;

use felix_uring_catalog::auth::key_ring::Fetched;
use felix_uring_catalog::trust::{KeySource, KeyUrl};
use serde_json::Value;

/// The error is a message for operators.
pub async fn fetch(source: &KeySource) -> Result<Fetched, String> {
    let http = http::Http::from_env()?;
    let set = match source {
        KeySource::Jwks(url) => http.get(url).await?,
        KeySource::Issuer(issuer) => {
            let base = issuer.trim_end_matches('/');
            let url = format!("{base}/.well-known/openid-configuration");
            let discovery = http.get(&url).await?;
            http.get(key_set_url(issuer, &discovery)?).await?
        }
    };
    Ok(Fetched {
        source: source.clone(),
        fetched_s: crate::host::wall_s(),
        set,
    })
}

fn key_set_url<'a>(issuer: &str, discovery: &'a Value) -> Result<&'a str, String> {
    if discovery["issuer"] != issuer {
        return Err(format!(
            "{issuer} calls itself {:.200}; the catalog must have exactly that URL",
            discovery["issuer"].to_string()
        ));
    }
    let url = discovery["jwks_uri"]
        .as_str()
        .ok_or("the discovery document has no jwks_uri")?;
    let is_loopback = |url| KeyUrl::parse(url).is_ok_and(|it| it.is_loopback);
    match is_loopback(url) && !is_loopback(issuer) {
        true => Err(format!(
            "{issuer} names a key set on this host; set the issuer's jwks_url if that is intended"
        )),
        false => Ok(url),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};

    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn redirects_and_endless_answers_are_refused() {
        let endless = format!("200 OK\r\n\r\n{}", " ".repeat(http::MAX_BODY_BYTES + 1));
        for (answer, says) in [
            ("302 Found\r\nlocation: /other\r\n\r\n".to_owned(), "302"),
            (endless, "limit"),
            ("200 OK\r\n\r\n{".into(), "within 5 s"),
        ] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let source = KeySource::Jwks(format!("http://{}", listener.local_addr().unwrap()));
            let server = std::thread::spawn(move || {
                let mut stream = listener.accept().unwrap().0;
                BufReader::new(&stream)
                    .lines()
                    .find(|it| it.as_ref().unwrap().is_empty());
                let _ = write!(stream, "HTTP/1.1 {answer}");
                stream
            });
            let error = fetch(&source).await.unwrap_err();
            assert!(error.contains(says), "{error}");
            server.join().unwrap();
        }
    }

    #[test]
    fn discovery_names_its_own_issuer_and_nothing_on_this_host() {
        let check = |issuer, keys| {
            key_set_url(
                "https://a.invalid",
                &json!({"issuer": issuer, "jwks_uri": keys}),
            )
            .is_ok()
        };
        assert!(check("https://a.invalid", "https://keys.invalid"));
        assert!(!check("https://a.invalid/", "https://keys.invalid"));
        assert!(!check("https://a.invalid", "http://localhost/keys"));
    }
}
