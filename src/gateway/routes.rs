//! The table of operations, from which both the router and the OpenAPI description are made.

use std::collections::BTreeMap;

use http::{HeaderValue, Method, StatusCode, header};
use schemars::{JsonSchema, Schema, SchemaGenerator};

use crate::body::{BYTES, EVENTS, JSON, TEXT};
use crate::problem::Problem;
use crate::query::{
    ADD, DELAY_MS, FROM, KEY, LIMIT, Parameter, SHARD, TTL_MS, VISIBILITY_MS, WAIT_MS,
};
use crate::{caches, groups, publish, records};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    DescribeStream,
    Publish,
    PublishBatch,
    ReadPage,
    Follow,
    Poll,
    Next,
    Ack,
    Nack,
    Extend,
    Get,
    Put,
    Delete,
    ReadCounter,
    AddToCounter,
    Ready,
    Metrics,
    Describe,
}

#[derive(Clone, Copy)]
pub(crate) enum Content {
    None,
    /// Of this media type.
    Plain(&'static str),
    Json(fn(&mut SchemaGenerator) -> Schema),
}

const fn json<T: JsonSchema>() -> Content {
    Content::Json(SchemaGenerator::subschema_for::<T>)
}

pub(crate) struct Route {
    pub operation: Operation,
    /// In the description and in the metrics.
    pub name: &'static str,
    pub method: Method,
    /// `{*key}` takes the rest of the path.
    pub path: &'static str,
    pub summary: &'static str,
    pub parameters: &'static [&'static Parameter],
    /// The names of the optional headers, and what each does.
    pub headers: &'static [(&'static str, &'static str)],
    pub takes: Content,
    pub gives: Content,
}

const IF_VERSION: (&str, &str) = ("If-Match", "Only if the value has this ETag.");

pub(crate) static ROUTES: [Route; 18] = [
    Route {
        operation: Operation::DescribeStream,
        name: "describe_stream",
        method: Method::GET,
        path: "/v1/stream/{tenant}/{namespace}/{name}",
        summary: "Count the shards of a stream",
        parameters: &[],
        headers: &[],
        takes: Content::None,
        gives: json::<records::StreamInfo>(),
    },
    Route {
        operation: Operation::Publish,
        name: "publish",
        method: Method::POST,
        path: "/v1/stream/{tenant}/{namespace}/{name}/records",
        summary: "Publish the body as one record, and answer once it is durable",
        parameters: &[&KEY],
        headers: &[],
        takes: Content::Plain(BYTES),
        gives: json::<publish::Stored>(),
    },
    Route {
        operation: Operation::PublishBatch,
        name: "publish_batch",
        method: Method::POST,
        path: "/v1/stream/{tenant}/{namespace}/{name}/batch",
        summary: "Publish many records, and answer once all are durable",
        parameters: &[],
        headers: &[],
        takes: json::<publish::Batch>(),
        gives: json::<publish::StoredBatch>(),
    },
    Route {
        operation: Operation::ReadPage,
        name: "read_page",
        method: Method::GET,
        path: "/v1/stream/{tenant}/{namespace}/{name}/records",
        summary: "Read a page of one shard",
        parameters: &[&SHARD, &FROM, &LIMIT],
        headers: &[],
        takes: Content::None,
        gives: json::<records::Page>(),
    },
    Route {
        operation: Operation::Follow,
        name: "follow",
        method: Method::GET,
        path: "/v1/stream/{tenant}/{namespace}/{name}/events",
        summary: "Follow all shards as server-sent events, each with a Record as its data",
        parameters: &[&SHARD, &FROM],
        headers: &[("Last-Event-ID", "Resume after the event with this id.")],
        takes: Content::None,
        gives: Content::Plain(EVENTS),
    },
    Route {
        operation: Operation::Poll,
        name: "poll",
        method: Method::POST,
        path: "/v1/stream/{tenant}/{namespace}/{name}/groups/{group}/poll",
        summary: "Claim records of a shard that has some",
        parameters: &[&LIMIT, &WAIT_MS, &VISIBILITY_MS],
        headers: &[],
        takes: Content::None,
        gives: json::<groups::Jobs>(),
    },
    Route {
        operation: Operation::Next,
        name: "next",
        method: Method::POST,
        path: "/v1/stream/{tenant}/{namespace}/{name}/groups/{group}/next",
        summary: "Claim one record as the body, with the headers Felix-Receipt, Felix-Attempts, Felix-Shard and Felix-Offset",
        parameters: &[&WAIT_MS, &VISIBILITY_MS],
        headers: &[],
        takes: Content::None,
        gives: Content::Plain(BYTES),
    },
    Route {
        operation: Operation::Ack,
        name: "ack",
        method: Method::POST,
        path: "/v1/stream/{tenant}/{namespace}/{name}/groups/{group}/ack",
        summary: "Finish claimed records",
        parameters: &[],
        headers: &[],
        takes: json::<groups::Receipts>(),
        gives: json::<groups::Settled>(),
    },
    Route {
        operation: Operation::Nack,
        name: "nack",
        method: Method::POST,
        path: "/v1/stream/{tenant}/{namespace}/{name}/groups/{group}/nack",
        summary: "Give back claimed records that have failed",
        parameters: &[&DELAY_MS],
        headers: &[],
        takes: json::<groups::Receipts>(),
        gives: json::<groups::Settled>(),
    },
    Route {
        operation: Operation::Extend,
        name: "extend",
        method: Method::POST,
        path: "/v1/stream/{tenant}/{namespace}/{name}/groups/{group}/extend",
        summary: "Prolong claims",
        parameters: &[&VISIBILITY_MS],
        headers: &[],
        takes: json::<groups::Receipts>(),
        gives: json::<groups::Settled>(),
    },
    Route {
        operation: Operation::Get,
        name: "get",
        method: Method::GET,
        path: "/v1/cache/{tenant}/{namespace}/{name}/keys/{*key}",
        summary: "Get a value, with its version as the ETag",
        parameters: &[],
        headers: &[("If-None-Match", "Answer 304 if the value has this ETag.")],
        takes: Content::None,
        gives: Content::Plain(BYTES),
    },
    Route {
        operation: Operation::Put,
        name: "put",
        method: Method::PUT,
        path: "/v1/cache/{tenant}/{namespace}/{name}/keys/{*key}",
        summary: "Set a value; with a condition, the answer has its ETag",
        parameters: &[&TTL_MS],
        headers: &[
            IF_VERSION,
            ("If-None-Match", "`*`: only if the key has no value."),
        ],
        takes: Content::Plain(BYTES),
        gives: Content::None,
    },
    Route {
        operation: Operation::Delete,
        name: "delete",
        method: Method::DELETE,
        path: "/v1/cache/{tenant}/{namespace}/{name}/keys/{*key}",
        summary: "Delete a value, if there is one",
        parameters: &[],
        headers: &[IF_VERSION],
        takes: Content::None,
        gives: Content::None,
    },
    Route {
        operation: Operation::ReadCounter,
        name: "read_counter",
        method: Method::GET,
        path: "/v1/cache/{tenant}/{namespace}/{name}/counters/{*key}",
        summary: "Read a counter",
        parameters: &[],
        headers: &[],
        takes: Content::None,
        gives: json::<caches::Counter>(),
    },
    Route {
        operation: Operation::AddToCounter,
        name: "add_to_counter",
        method: Method::POST,
        path: "/v1/cache/{tenant}/{namespace}/{name}/counters/{*key}",
        summary: "Add to a counter",
        parameters: &[&ADD],
        headers: &[],
        takes: Content::None,
        gives: json::<caches::Counter>(),
    },
    Route {
        operation: Operation::Ready,
        name: "ready",
        method: Method::GET,
        path: "/ready",
        summary: "Whether the gateway reaches a broker",
        parameters: &[],
        headers: &[],
        takes: Content::None,
        gives: Content::Plain(TEXT),
    },
    Route {
        operation: Operation::Metrics,
        name: "metrics",
        method: Method::GET,
        path: "/metrics",
        summary: "Metrics for Prometheus",
        parameters: &[],
        headers: &[],
        takes: Content::None,
        gives: Content::Plain(TEXT),
    },
    Route {
        operation: Operation::Describe,
        name: "openapi",
        method: Method::GET,
        path: "/openapi.json",
        summary: "This description",
        parameters: &[],
        headers: &[],
        takes: Content::None,
        gives: Content::Plain(JSON),
    },
];

impl Route {
    pub(crate) fn needs_token(&self) -> bool {
        self.path.starts_with("/v1/")
    }
}

pub(crate) struct Router(matchit::Router<Vec<&'static Route>>);

impl Router {
    pub(crate) fn new() -> Self {
        let mut by_path = BTreeMap::<_, Vec<_>>::new();
        for route in &ROUTES {
            by_path.entry(route.path).or_default().push(route);
        }
        let mut router = matchit::Router::new();
        for (path, routes) in by_path {
            router
                .insert(path, routes)
                .expect("no two paths of the table conflict");
        }
        Self(router)
    }

    /// The route of a request, and the names in its path, which are still percent-encoded.
    pub(crate) fn find<'a>(
        &'a self,
        method: &Method,
        path: &'a str,
    ) -> Result<(&'static Route, matchit::Params<'a, 'a>), Problem> {
        let Ok(found) = self.0.at(path) else {
            let detail = "there is no such path; /openapi.json lists them";
            return Err(Problem::new(StatusCode::NOT_FOUND, "no_such_path", detail));
        };
        let method = if method == Method::HEAD {
            &Method::GET
        } else {
            method
        };
        if let Some(route) = found.value.iter().find(|route| route.method == method) {
            return Ok((route, found.params));
        }
        let allowed =
            Vec::from_iter(found.value.iter().map(|route| route.method.as_str())).join(", ");
        let detail = format!("this path takes {allowed}");
        let allowed = HeaderValue::try_from(allowed).expect("the names of methods are tokens");
        let problem = Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", detail);
        Err(problem.with_header(header::ALLOW, allowed))
    }
}
