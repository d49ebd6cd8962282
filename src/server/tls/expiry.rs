//! How long the certificates in use stay valid, and a daily warning during their last 30 days.

use std::collections::HashMap;
use std::sync::Arc;

use super::check::EXPIRY_WARNING_S;
use super::identity::first_expiry_s;
use super::served::ServedCertificate;
use super::{ClientTls, PeerTls};

const DAY_S: i64 = 86_400;

/// Follows renewals. Times are in seconds since the epoch.
pub(crate) struct ExpiryWatch {
    client: ClientTls,
    peers: Arc<PeerTls>,
    admin: Option<ClientTls>,
    /// Of the authority that expires first.
    ca_not_after_s: Option<i64>,
    warned_at_s: HashMap<&'static str, i64>,
}

impl ExpiryWatch {
    pub(crate) fn new(client: ClientTls, peers: Arc<PeerTls>) -> Self {
        let ca_not_after_s = first_expiry_s(peers.authorities());
        Self {
            client,
            peers,
            admin: None,
            ca_not_after_s,
            warned_at_s: HashMap::new(),
        }
    }

    pub(crate) fn with_admin(self, admin: Option<ClientTls>) -> Self {
        Self { admin, ..self }
    }

    /// Seconds left, by use; negative after the expiry.
    pub(crate) fn remaining_s(&self, now_s: i64) -> Vec<(&'static str, i64)> {
        // Without authorities nobody verifies the internal certificate.
        let internal = self.ca_not_after_s.map(|_| &self.peers.shared);
        let admin = self.admin.as_ref().map(|admin| &admin.shared);
        let files = [
            ("client", "client_intermediate", Some(&self.client.shared)),
            ("internal", "internal_intermediate", internal),
            ("admin", "admin_intermediate", admin),
        ];
        let mut ends = Vec::new();
        for (own, intermediate, file) in files {
            let Some(file) = file else { continue };
            ends.push((own, file.not_after_s()));
            ends.extend(
                file.intermediates_not_after_s()
                    .map(|end_s| (intermediate, end_s)),
            );
        }
        ends.extend(self.ca_not_after_s.map(|end_s| ("internal_ca", end_s)));
        let remaining = ends
            .into_iter()
            .map(|(used_for, end_s)| (used_for, end_s - now_s));
        remaining.collect()
    }

    /// Describes the certificate that clients are shown now.
    pub(crate) fn client_certificate(
        &self,
    ) -> felix_uring_engine::shared::status::ClientCertificate {
        ServedCertificate::describe(&self.client, &self.peers)
    }

    /// The warnings that are due.
    pub(crate) fn poll_warnings(&mut self, now_s: i64) -> Vec<String> {
        let mut warnings = Vec::new();
        for (used_for, left_s) in self.remaining_s(now_s) {
            let warned_at_s = self.warned_at_s.get(used_for);
            let is_due = warned_at_s.is_none_or(|at_s| (now_s - at_s).abs() >= DAY_S);
            if left_s < EXPIRY_WARNING_S && is_due {
                self.warned_at_s.insert(used_for, now_s);
                let when = match left_s {
                    ..0 => "has expired".to_owned(),
                    0.. => format!("expires in {} days", left_s / DAY_S),
                };
                warnings.push(format!("the {used_for} certificate {when}; renew it"));
            }
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use felix_uring_protocol::ids::NodeId;

    use super::super::ClientCertSource;
    use super::*;

    #[test]
    fn the_warning_begins_30_days_ahead_and_repeats_daily() {
        let source = ClientCertSource::SelfSigned { names: Vec::new() };
        let client = ClientTls::load(&source, 0).unwrap();
        let peers = PeerTls::unauthenticated(&NodeId::new("a").unwrap()).unwrap();
        let end_s = client.not_after_s();
        let mut watch = ExpiryWatch::new(client, Arc::new(peers));
        let hours = (end_s - 40 * DAY_S..end_s + DAY_S).step_by(3600);
        let warnings: Vec<String> = hours.flat_map(|now_s| watch.poll_warnings(now_s)).collect();
        assert_eq!(warnings.len(), 31);
        assert!(warnings[0].contains("client certificate expires in 29 days"));
        assert!(warnings[30].contains("has expired"));
    }
}
