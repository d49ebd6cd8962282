//! The client against a scripted broker on loopback, which loses answers and connections at chosen requests.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::wire::client::messages::{
    AuthOk, CacheGet, CacheOk, ErrorAnswer, NotLeader, PublishOk,
};
use felix_uring_protocol::wire::client::{Answer, ErrorCode, Refusal, Request, ToBroker};
use felix_uring_protocol::wire::internal::Payloads;
use felix_uring_protocol::wire::routing::Routing;
use futures_util::future::join_all;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::task::{LocalSet, spawn_local};

use crate::*;

/// No test waits for it, so a test that would is seen to hang.
const FOREVER: Duration = Duration::from_secs(3600);

/// Gets the token of the request's QUIC stream. `None` closes the connection without an answer.
type Script = dyn Fn(&str, ToBroker) -> Option<Answer>;

type Requests = Rc<RefCell<Vec<ToBroker>>>;

struct Broker {
    addr: String,
    dialler: Dialler,
    /// The client's port of each connection so far.
    ports: Rc<RefCell<Vec<u16>>>,
}

impl Broker {
    fn start(script: impl Fn(&str, ToBroker) -> Option<Answer> + 'static) -> Self {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let config =
            quinn::ServerConfig::with_single_cert(vec![made.cert.der().clone()], key.into());
        let endpoint =
            quinn::Endpoint::server(config.unwrap(), ([127, 0, 0, 1], 0).into()).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(made.cert.der().clone()).unwrap();
        #[expect(deprecated, reason = "ring is the provider of the whole workspace")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider);
        let tls = tls
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let tls = tls.with_no_client_auth();
        let broker = Self {
            addr: endpoint.local_addr().unwrap().to_string(),
            dialler: Dialler::new(Arc::new(tls), Some("localhost".into()), FOREVER),
            ports: Rc::default(),
        };
        let ports = Rc::clone(&broker.ports);
        let script: Rc<Script> = Rc::new(script);
        spawn_local(async move {
            while let Some(incoming) = endpoint.accept().await {
                ports.borrow_mut().push(incoming.remote_address().port());
                spawn_local(serve_connection(incoming, Rc::clone(&script)));
            }
        });
        broker
    }

    fn client_in(&self, pool: Rc<Pool>, token: &str) -> Client {
        let name = Name::parse("stream/t/n/s").unwrap();
        let login = Login::with_token(&name.tenant, token).unwrap();
        Client::new(name, pool, login, &[&self.addr], FOREVER)
    }

    fn client(&self) -> Client {
        self.client_in(Pool::exclusive(self.dialler.clone()), "token")
    }
}

async fn serve_connection(incoming: quinn::Incoming, script: Rc<Script>) {
    let connection = incoming.await.unwrap();
    while let Ok((mut send, receive)) = connection.accept_bi().await {
        let connection = connection.clone();
        let script = Rc::clone(&script);
        spawn_local(async move {
            let mut frames = Frames::new(receive);
            let mut token = String::new();
            while let Ok(Some(frame)) = frames.frame_within(usize::MAX).await {
                let answer = match ToBroker::decode(frame).unwrap() {
                    ToBroker::Request(Request::Auth(auth)) => {
                        token = auth.token;
                        Some(
                            serde_json::from_str::<AuthOk>(r#"{"server_flags":0}"#)
                                .unwrap()
                                .into(),
                        )
                    }
                    ToBroker::Request(Request::PublishWidth(_)) => continue,
                    request => script(&token, request),
                };
                let Some(answer) = answer else {
                    return connection.close(0u32.into(), b"");
                };
                let _ = send.write_chunk(answer.encode().unwrap()).await;
            }
        });
    }
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    LocalSet::new().block_on(&runtime.unwrap(), test);
}

fn get(client: &Client, key: &str) -> CacheGet {
    let key = key.to_owned();
    request!(
        client,
        CacheGet {
            cache,
            key,
            request_id: None
        }
    )
}

fn done() -> Option<Answer> {
    Some(CacheOk { request_id: 0 }.into())
}

fn refusal(code: ErrorCode) -> Option<Answer> {
    Some(ErrorAnswer::from(Refusal::new(code, "no")).into())
}

/// Returns a script that gives these answers in turn, and the requests that it has had.
fn answering<const N: usize>(
    answers: [Option<Answer>; N],
) -> (impl Fn(&str, ToBroker) -> Option<Answer>, Requests) {
    let requests = Requests::default();
    let seen = Rc::clone(&requests);
    let script = move |_: &str, request| {
        seen.borrow_mut().push(request);
        answers[seen.borrow().len() - 1].clone()
    };
    (script, requests)
}

#[test]
fn clients_share_connections_but_each_request_has_its_own_token() {
    run(async {
        let broker = Broker::start(|token, request| match request {
            ToBroker::Request(Request::CacheGet(get)) if get.key == token => done(),
            _ => refusal(ErrorCode::Forbidden),
        });
        let pool = Pool::shared(broker.dialler.clone(), 3);
        // The broker allows 100 streams on a connection.
        let tokens = Vec::from_iter((0..250).map(|number| number.to_string()));
        let clients = Vec::from_iter(
            tokens
                .iter()
                .map(|token| broker.client_in(Rc::clone(&pool), token)),
        );
        for _ in 0..2 {
            let ask = async |(client, token): (&Client, &String)| {
                client.call::<CacheOk>(0, &get(client, token)).await
            };
            let answers = join_all(clients.iter().zip(&tokens).map(ask)).await;
            assert!(answers.iter().all(Result::is_ok));
        }
        assert_eq!((broker.ports.borrow().len(), pool.close_unused()), (3, 3));
        clients.iter().for_each(Client::end_idle_streams);
        assert_eq!(pool.close_unused(), 1);
    });
}

#[test]
fn the_connections_of_a_dialler_share_few_sockets() {
    run(async {
        let broker = Broker::start(|_, _| done());
        let clients = Vec::from_iter((0..3 * socket::MAX_SOCKETS).map(|_| broker.client()));
        let ask = async |client: &Client| client.call::<CacheOk>(0, &get(client, "k")).await;
        assert!(
            join_all(clients.iter().map(ask))
                .await
                .iter()
                .all(Result::is_ok)
        );
        let ports = BTreeSet::from_iter(broker.ports.take());
        assert_eq!(ports.len(), socket::MAX_SOCKETS);
    });
}

#[test]
fn a_write_is_repeated_only_while_it_has_certainly_not_been_applied() {
    run(async {
        let (script, requests) = answering([None, done(), refusal(ErrorCode::Draining), None]);
        let client = Broker::start(script).client();
        let request = get(&client, "k");
        client.call::<CacheOk>(0, &request).await.unwrap();
        let written = client.call_once::<CacheOk>(0, &request).await;
        assert!(matches!(written, Err(Fault::Unknown(_))), "{written:?}");
        assert_eq!(requests.borrow().len(), 4);
    });
}

#[test]
fn a_dead_leader_is_not_waited_for_while_another_broker_answers() {
    run(async {
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let redirect = NotLeader {
            node_id: "dead".into(),
            addr: Some(silent.local_addr().unwrap().to_string()),
            generation: 1,
        };
        let (script, _) = answering([Some(redirect.into()), done()]);
        let client = Broker::start(script).client();
        client.call::<CacheOk>(0, &get(&client, "k")).await.unwrap();
    });
}

/// A producer that has a parcel of each of these numbers of records. Its tags count from 0.
fn producer_of(counts: &[usize]) -> Producer<usize> {
    let layout = Layout {
        shards: 1,
        routing: Routing::Modulo,
    };
    let producer = Producer::new(0, layout);
    for (tag, count) in counts.iter().enumerate() {
        let records = vec![b"record"; *count];
        let payloads = Payloads::from_slices(records).unwrap();
        producer.push(Parcel {
            key: None,
            payloads,
            tag,
        });
    }
    producer
}

#[test]
fn queued_parcels_become_one_batch_which_is_resent_unchanged() {
    run(async {
        let stored = PublishOk {
            request_id: 0,
            offset: Some(40),
        };
        let (script, requests) = answering([None, Some(stored.into())]);
        let client = Broker::start(script).client();
        let offsets = RefCell::new(Vec::new());
        let on_stored = |tag, offset| offsets.borrow_mut().push((tag, offset));
        assert!(
            producer_of(&[2, 1, 3])
                .flush(&client, on_stored)
                .await
                .is_ok()
        );
        assert_eq!(
            offsets.take(),
            [(0, Some(40)), (1, Some(42)), (2, Some(43))]
        );
        let requests = requests.take();
        assert_eq!(requests[0], requests[1]);
    });
}

#[test]
fn a_refusal_after_a_lost_answer_leaves_the_outcome_unknown() {
    for (first, unknown) in [(refusal(ErrorCode::Draining), 0), (None, 2)] {
        run(async {
            let (script, _) = answering([first, refusal(ErrorCode::Forbidden)]);
            let client = Broker::start(script).client();
            let producer = producer_of(&[1, 1]);
            let flushed = producer
                .flush(&client, |_, _| panic!("nothing is stored"))
                .await;
            let unstored = flushed.unwrap_err();
            assert!(unstored.fault.has_code(ErrorCode::Forbidden));
            assert_eq!(
                (unstored.unknown.len(), unstored.refused.len()),
                (unknown, 2 - unknown)
            );
        });
    }
}
