//! The OpenAPI description, made from the table of routes and the types of their bodies.

use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};

use crate::body::JSON;
use crate::problem::{PROBLEM_JSON, ProblemJson};
use crate::query::Parameter;
use crate::routes::{Content, Operation, ROUTES, Route};

const PROBLEMS: [(u16, &str); 9] = [
    (400, "The request is invalid."),
    (401, "The token is missing, or is not or no longer valid."),
    (403, "The token lacks the permission."),
    (
        404,
        "There is no such stream, cache, shard, key or counter.",
    ),
    (408, "The body did not arrive in time."),
    (413, "The request is too large."),
    (
        429,
        "A quota is reached, or the queue is full. Nothing was changed.",
    ),
    (
        502,
        "The gateway cannot work with the broker. Nothing was changed.",
    ),
    (
        503,
        "The shard is not served, or the gateway is at a limit. Nothing was changed.",
    ),
];
const GONE: (u16, &str) = (410, "Records from that position on have been deleted.");
const CONDITION_FAILED: (u16, &str) = (412, "The condition does not hold.");
const OUTCOME_UNKNOWN: (u16, &str) = (424, "The request may have been applied, wholly or in part.");

pub(crate) fn description() -> Value {
    let settings = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut schemas = settings.into_generator();
    let mut paths = json!({});
    for route in &ROUTES {
        let path = route.path.replace('*', "");
        paths[path][route.method.as_str().to_lowercase()] = operation(route, &mut schemas);
    }
    json!({
        "openapi": "3.1.0",
        "info": { "title": "felix-uring gateway", "version": env!("CARGO_PKG_VERSION") },
        "paths": paths,
        "components": {
            "schemas": schemas.take_definitions(true),
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
    })
}

fn operation(route: &Route, schemas: &mut SchemaGenerator) -> Value {
    let in_path = route
        .path
        .split('/')
        .filter(|segment| segment.starts_with('{'));
    let in_path = in_path.map(|segment| {
        let name = segment.trim_matches(['{', '*', '}']);
        json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string", "minLength": 1 } })
    });
    let in_query = route.parameters.iter().copied().map(query_parameter);
    let in_headers = route.headers.iter().map(|(name, about)| {
        json!({ "name": name, "in": "header", "description": about, "schema": { "type": "string" } })
    });
    let mut operation = json!({
        "operationId": route.name,
        "summary": route.summary,
        "parameters": Vec::from_iter(in_path.chain(in_query).chain(in_headers)),
        "responses": responses(route, schemas),
    });
    if let Some(content) = content(route.takes, schemas) {
        let is_required = matches!(route.takes, Content::Json(_));
        operation["requestBody"] = json!({ "required": is_required, "content": content });
    }
    if route.needs_token() {
        operation["security"] = json!([{ "token": [] }]);
    }
    operation
}

fn query_parameter(parameter: &Parameter) -> Value {
    let schema = match &parameter.range {
        Some(range) => {
            json!({ "type": "integer", "format": "int64", "minimum": range.start(), "maximum": range.end() })
        }
        None => json!({ "type": "string" }),
    };
    json!({ "name": parameter.name, "in": "query", "description": parameter.about, "schema": schema })
}

fn responses(route: &Route, schemas: &mut SchemaGenerator) -> Value {
    let mut responses = match content(route.gives, schemas) {
        Some(content) => json!({ "200": { "description": "Done.", "content": content } }),
        None => json!({ "204": { "description": "Done." } }),
    };
    if route.operation == Operation::Get {
        responses["304"] = json!({ "description": "The value still has that ETag." });
    }
    if route.operation == Operation::Next {
        responses["204"] = json!({ "description": "No record came in time." });
    }
    let special: &[_] = match route.operation {
        Operation::ReadPage | Operation::Follow => &[GONE],
        Operation::Put | Operation::Delete => &[CONDITION_FAILED, OUTCOME_UNKNOWN],
        Operation::Poll | Operation::Next => &[],
        _ if route.method.is_safe() => &[],
        _ => &[OUTCOME_UNKNOWN],
    };
    let usual = PROBLEMS
        .iter()
        .filter(|(status, _)| route.needs_token() || matches!(status, 400 | 503));
    let problem = json!({ PROBLEM_JSON: { "schema": schemas.subschema_for::<ProblemJson>() } });
    for (status, about) in usual.chain(special) {
        responses[status.to_string()] = json!({ "description": about, "content": problem });
    }
    responses
}

fn content(content: Content, schemas: &mut SchemaGenerator) -> Option<Value> {
    Some(match content {
        Content::None => return None,
        Content::Plain(media_type) => json!({ media_type: {} }),
        Content::Json(schema) => json!({ JSON: { "schema": schema(schemas) } }),
    })
}
