//! A broker without peer certificates serves forwards, which carry a token, and nothing else that touches a log.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring::ids::{CorrelationId, NodeId, Offset};
use felix_uring::tls::PeerTls;
use felix_uring::wire::internal::{
    Bootstrap, ErrorCode, Message, Payloads, Rebuild, Records, ReplicaLog,
};
use felix_uring_machines::group::names;
use felix_uring_machines::outcome::PeerCode;
use felix_uring_protocol::wire::internal::{
    BackupOp, BackupRequest, FetchForm, FetchRequest, LogBatch, MultiRecordsWriter,
};
use quinn::crypto::rustls::QuicClientConfig;

use crate::support::brokers::{Brokers, FIRST};
use crate::support::dialler::{PeerStream, forward, frame, hello, shard};
use crate::support::replica_set::client;

const ID: CorrelationId = CorrelationId(1);
const LOG: ReplicaLog = ReplicaLog::Stream;

fn records() -> Records {
    let payloads = Payloads::from_slices([b"planted"]).unwrap();
    Records {
        correlation: ID,
        log: LOG,
        shard: shard(FIRST, 2),
        first_offset: Offset(1),
        checksum: payloads.batch_checksum(),
        payloads,
    }
}

/// A frame of each kind that reads or changes a log without a token, and that is refused as a whole.
fn requests() -> Vec<(String, Bytes)> {
    let bootstrap = Bootstrap {
        correlation: ID,
        log: LOG,
        shard: shard(FIRST, 2),
        base_offset: Offset(9),
    };
    let fetch = |form| Message::Fetch(FetchRequest::new(ID, shard(FIRST, 1), LOG, form, 0..1));
    let messages = [
        Message::Records(records()),
        Message::Bootstrap(bootstrap.clone()),
        Message::Rebuild(Rebuild {
            correlation: ID,
            shard: shard(FIRST, 2),
            log: LOG,
            base_offset: Offset(9),
        }),
        fetch(FetchForm::Records),
        fetch(FetchForm::Digest),
        Message::Backup(BackupRequest {
            correlation: ID,
            shard: shard(FIRST, 1),
            log: LOG,
            op: BackupOp::Read,
            offset: 0,
            argument: 1,
            data: Bytes::new(),
        }),
        Message::Fence {
            correlation: ID,
            shard: shard(FIRST, 2),
            log: LOG,
        },
        Message::Status {
            correlation: ID,
            shard: shard(FIRST, 2),
            log: LOG,
            confirm: true,
        },
        Message::Trim(bootstrap),
        Message::GroupNames {
            correlation: ID,
            names: names::encode(&names::GroupNames::new()),
        },
    ];
    messages
        .map(|message| (format!("{message:?}"), frame(&message)))
        .into()
}

/// Greets with the broker's own name, which the catalog lists as a replica of every shard.
async fn greet(brokers: &Brokers) -> PeerStream {
    let tls = PeerTls::unauthenticated(&NodeId::new("anybody").unwrap()).unwrap();
    let crypto = QuicClientConfig::try_from(Arc::clone(tls.client_config())).unwrap();
    let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    let connecting = endpoint.connect_with(
        quinn::ClientConfig::new(Arc::new(crypto)),
        brokers.cluster.node(0).internal_addr(),
        "node-1",
    );
    let (send, receive) = connecting.unwrap().await.unwrap().open_bi().await.unwrap();
    let mut stream = PeerStream::of(send, receive);
    stream.send(hello(0, "node-1")).await;
    stream.message().await;
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_without_peer_certificates_serves_forwards_and_no_log() {
    let mut brokers = Brokers::prepare_with(1, |_| {});
    let variables = &mut brokers.cluster.node_mut(0).command_mut().env;
    variables.retain(|(name, _)| !name.starts_with("FELIX_INTERNAL_TLS"));
    brokers.start_node(0);
    let (_client, mut publisher) = client(&brokers, 0).await;
    publisher.must_publish(FIRST, "private").await;

    let mut stream = greet(&brokers).await;
    for (request, frame) in requests() {
        stream.send(frame).await;
        let code = stream.next().await.map(|answer| answer.error_code());
        assert_eq!(code, Ok(Some(ErrorCode::Unauthorized)), "{request}");
    }

    let batch = records();
    let names = [
        batch.shard.tenant,
        batch.shard.namespace,
        batch.shard.stream,
    ];
    let mut shared = MultiRecordsWriter::with_capacity(0);
    shared.push(&LogBatch {
        names: Some(Box::new(names)),
        log: LOG,
        shard: 0,
        generation: batch.shard.generation,
        first_offset: 1,
        checksum: batch.checksum,
        commit: None,
        payloads: batch.payloads,
    });
    stream.send(shared.finish(ID)).await;
    let Message::MultiRecordsOk(_, answers) = stream.message().await else {
        panic!("another kind of answer");
    };
    assert_eq!(answers[0].refusal, Some(PeerCode::Unauthorized));

    let without_token = forward(2, shard(FIRST, 1), None);
    assert_eq!(
        stream.refused(&without_token).await,
        ErrorCode::Unauthorized
    );
    let with_token = forward(3, shard(FIRST, 1), Some(&brokers.token()));
    assert_eq!(stream.ask(&with_token).await.error_code(), None);
    assert_eq!(publisher.must_publish(FIRST, "next").await, 2);
}
