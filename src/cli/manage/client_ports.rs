//! Finds out whether clients on this host could connect to every broker.
//!
//! A QUIC handshake shows that the client port takes connections, and brings the broker's certificate. It needs no
//! token, and the connection is closed at once.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::HostPort;
use felix_uring_catalog::etcd::health::Attention;
use felix_uring_catalog::etcd::view::View;
use felix_uring_client::any_local;
use felix_uring_protocol::ids::NodeId;
use felix_uring_server::admin::BrokerStatus;
use felix_uring_server::tls::served::{ClientTrust, ServedCertificate, unverified_client_config};
use futures_util::future::select_ok;
use quinn::crypto::rustls::QuicClientConfig;
use rustls::pki_types::CertificateDer;
use tokio::time::timeout;

use super::brokers::in_parallel;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// With QUIC's default of 333 ms, a lost packet would be sent again only once within the timeout.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// Long enough for the packet that closes the connection to leave.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(20);

type Chain = Vec<CertificateDer<'static>>;

/// The registered brokers' certificates, and the problems of their ports. `statuses` are those that could be had.
pub(super) fn examine(
    view: &View,
    statuses: &[BrokerStatus],
) -> (Vec<ServedCertificate>, Vec<Attention>) {
    let (mut served, mut problems) = visit(view, |_| true);
    for certificate in &mut served {
        let node = certificate.node();
        if let Some(status) = statuses.iter().find(|status| status.node_id == node) {
            certificate.learn_from(status);
        }
    }
    problems.extend(shared_addresses(view));
    (served, problems)
}

pub(super) fn refusals(served: &[ServedCertificate], trust: &ClientTrust) -> Vec<Attention> {
    let refusals = trust.refusals(served, crate::now_s()).into_iter();
    refusals
        .map(|(_, message)| Attention::told("client_certificate_refused", &message))
        .collect()
}

/// Connects to the registered brokers that are `wanted`. Returns their certificates, and a problem for each that gave none.
pub(crate) fn visit(
    view: &View,
    wanted: impl Fn(&NodeId) -> bool,
) -> (Vec<ServedCertificate>, Vec<Attention>) {
    let brokers = Vec::from_iter(registered(view).filter(|(id, _)| wanted(id)));
    let answers = in_parallel(brokers.iter().map(|(_, address)| *address), |address| {
        let chain = fetch_chain(address).map_err(|error| error.to_string());
        Some((address.clone(), chain))
    });
    let mut served = Vec::new();
    let mut problems = Vec::new();
    for (address, answer) in &answers {
        let parsed = HostPort::parse(address).ok();
        let host = parsed.as_ref().map(HostPort::host);
        for (id, _) in brokers.iter().filter(|(_, own)| *own == address) {
            match answer {
                Ok(chain) => served.push(ServedCertificate::new(id.as_str(), host, chain.clone())),
                Err(error) => problems.push(Attention::new(
                    "client_port_unreachable",
                    format!("the client port of {id}, {address}, cannot be reached from here ({error})"),
                    "check the firewall (UDP), client-advertise and max-connections, or drain that broker. If this host is not meant to reach it, add --skip-client-ports",
                )),
            }
        }
    }
    served.sort_by(|a, b| a.node().cmp(b.node()));
    (served, problems)
}

/// The registered brokers with their client addresses.
fn registered(view: &View) -> impl Iterator<Item = (&NodeId, &String)> {
    let nodes = view.nodes.iter();
    nodes
        .filter(|(id, _)| view.live.contains_key(*id))
        .map(|(id, node)| (id, &node.client))
}

/// A handshake at such an address succeeds, but a client that is sent to one broker reaches the other.
fn shared_addresses(view: &View) -> impl Iterator<Item = Attention> + '_ {
    registered(view).filter_map(|(id, address)| {
        let (first, _) = registered(view).find(|(_, other)| *other == address)?;
        (first != id).then(|| {
            Attention::new(
                "client_address_shared",
                format!("{first} and {id} both tell clients to find them at {address}"),
                "give each its own client-advertise",
            )
        })
    })
}

fn fetch_chain(address: &str) -> Result<Chain, Box<dyn Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let remotes = tokio::net::lookup_host(address).await?;
        let attempts = Vec::from_iter(remotes.map(|remote| Box::pin(shake_hands(remote))));
        if attempts.is_empty() {
            return Err("its name has no address".into());
        }
        Ok(select_ok(attempts).await?.0)
    })
}

async fn shake_hands(remote: std::net::SocketAddr) -> Result<Chain, Box<dyn Error>> {
    let tls = QuicClientConfig::try_from(unverified_client_config()?)?;
    let mut transport = quinn::TransportConfig::default();
    transport.initial_rtt(INITIAL_RTT);
    let mut config = quinn::ClientConfig::new(Arc::new(tls));
    config.transport_config(Arc::new(transport));
    let endpoint = quinn::Endpoint::client(any_local(remote.is_ipv4()))?;
    let connecting = endpoint.connect_with(config, remote, &remote.ip().to_string())?;
    let connection = timeout(HANDSHAKE_TIMEOUT, connecting)
        .await
        .map_err(|_| "no answer")??;
    let chain = connection
        .peer_identity()
        .and_then(|identity| identity.downcast::<Chain>().ok());
    connection.close(0u32.into(), b"");
    // The connection would otherwise count at the broker until its timeout. The broker's reply is not needed.
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
    Ok(*chain.ok_or("it shows no certificate")?)
}
