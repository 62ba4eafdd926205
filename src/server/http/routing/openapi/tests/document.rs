//! Derives the document from the routes.

use std::collections::{BTreeMap, BTreeSet};

use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, Transform};
use schemars::{Schema, SchemaGenerator, json_schema};
use serde_json::{Map, Value, json};

use super::parameters;
use crate::http::model::error::ErrorResponse;
use crate::http::routing::{Level, Route};
use crate::service::json::properties::forbid_null;

const DESCRIPTION: &str = "A durable queue with partitions, consumer groups, transactions and evidence of effects. \
    A bearer token is needed only if authentication is on. Responses may gain fields in later versions. \
    The binary forms of push, pop and transaction are described in docs/PROTOCOL.md.\n\n\
    Requests use HTTP/1.1 without HTTP compression. A JSON body is UTF-8, with or without a byte order \
    mark, and the only transfer coding is `chunked`. Each path segment is decoded once, so `%2F` is a \
    slash within a name. Any name in a path can also be written as `~base64~` and its UTF-8 in base64url \
    without padding, which proxies and browsers do not rewrite. A name that starts with `~base64~` must \
    be. An unknown path gets 404 `no_such_route` and a wrong method 405; errors are \
    JSON even for malformed HTTP. Responses to GET carry `Cache-Control: no-store` (metrics: \
    `no-cache`), and 429 and 503 carry `Retry-After`. A client that half-closes its connection still \
    gets its response, but lists and fetches are then cancelled after a second, and pops at once. For \
    two seconds after a pause of the daemon, the requests of such a client are dropped unstarted. The \
    header `x-queen-tenant` is ignored.\n\n\
    A boolean in a query is `true` or `false` in any case, `1` or `0`. `timeout`, `leaseSeconds`, \
    `minLagSeconds` and the `seconds` of a lease extension also accept a duration such as `30s`. A time \
    is `2026-12-24`, `2026/12/24`, `2026-12-24 23:07:50`, RFC 3339, RFC 2822, or Unix time with 10 or \
    13 digits; without an offset it is UTC.\n\n\
    Destructive and bulk requests are strict: every DELETE, seek, subscription, rename, group control, \
    bulk replay, import, contract release and `terminate` gets 400 for an unknown or empty parameter, a \
    parameter with two different values, or an unknown body field that is not null. Configure, the PUT \
    of a contract, the other operation routes and the retry or replay of one dead letter ignore unknown \
    parameters, except `dryRun`, `simulate`, `preview` and `validateOnly`, which get 400; retry and \
    replay treat body fields in the same way, and reject `scope` in the query. Elsewhere, unknown \
    parameters and unknown fields of messages and acks are ignored, because clients rely on that. A \
    list gets 400 if it exceeds its count limit, or has more than 65,536 objects with under 20 bytes of \
    body for each.\n\n\
    A route that lists the header `Comb-Revision` reads or changes one object. Send `Comb-Revision: ?` \
    with a read or a dry run, and the response has the object's revision in that header. Send the revision \
    with a change, and it gets 412 if the object has been changed, replaced or deleted since. The same \
    holds if a deletion would remove, or a seek would skip, more than it would have then; those counts are \
    compared just before the change begins. The progress of workers changes only the revision of a \
    partition's first message. Other changes reject the header. On a shard, a revision of a \
    policy or of a whole spread queue needs `Comb-Shard`, and gets 422 `cross_shard` without it.\n\n\
    In a cluster, a follower forwards every request to the leader, except `/health`, `/metrics`, \
    `/auth`, `/openapi.json`, the console's files and `GET /api/v1/raft/status`. The follower applies \
    its own browser rules, and the leader checks the token. A node never resends a request whose leader \
    was lost. During a transfer of leadership, running requests finish, new ones wait, and long polls \
    end early and empty. A node that stops hands over the leadership and finishes its requests; if it \
    forwards long polls, all long polls in the cluster end early.\n\n\
    `x-comb-level` is the access level, the role that a route needs. `x-comb-scope`, its scope rule, \
    says what a scoped token gets for a queue outside its scope: `named` gives 403, whether or not the \
    queue exists, and one such queue rejects the whole request; `by-id` responds as for an unknown id; \
    `filtered` leaves it out; `no-queue-data` has nothing to hide; `denied` is 403 for every scoped \
    token. The `reason` of a 403 is `role`, `scope`, `reconcile` or `owner`. A token's `sub` has up to \
    256 bytes, and becomes the `producerSub` of its messages. Traces of a deleted queue are visible \
    only to unscoped tokens, and a scoped token can trace only a partition that exists.";

pub(super) const TAGS: &[(&str, &str)] = &[
    ("queue", "Produce and consume messages."),
    ("admin", "Manage queues, consumer groups and dead letters."),
    ("evidence", "Contracts, operations and their steps."),
    ("kv", "Key-value state."),
    ("timers", "Messages that are appended after a delay."),
    ("schedules", "Messages that are appended at recurring times."),
    ("ephemeral", "Queues that keep their messages only in memory."),
    ("locks", "Locks and semaphores."),
    ("streams", "Stream queries, their state and cycles."),
    ("monitoring", "Health, metrics and traces."),
    ("cluster", "The state and the members of a cluster."),
    ("shards", "The map of a sharded deployment."),
    ("auth", "The caller's identity."),
    ("console", "The queries of the web console."),
    ("meta", "The API description."),
];

/// The errors of any route: status, component name and description.
const ERRORS: [(u16, &str, &str); 12] = [
    (
        400,
        "BadRequest",
        "The request is invalid. Nothing was changed.\n\n\
         The code is `bad_body`, `bad_request` or `bad_headers`. Key-value, timer and lock routes \
         respond with `error`, `reason` and `detail` instead, also with 403 and 413.",
    ),
    (
        401,
        "Unauthorized",
        "The token is missing or invalid.\n\n\
         The code is `unauthorized`.",
    ),
    (
        403,
        "Forbidden",
        "The caller or its browser origin lacks permission, or a memory limit is reached.\n\n\
         - `forbidden`: the token lacks a permission, which `reason` names.\n\n\
         - `origin_not_allowed`, `host_not_allowed`: see the settings `http.allowed_origins` and \
         `http.allowed_hosts`.",
    ),
    (
        404,
        "NotFound",
        "The named object does not exist.\n\n\
         An unknown path has the code `no_such_route`.",
    ),
    (409, "Conflict", "The state forbids this. A reported result may still be recorded: read the operation."),
    (
        413,
        "TooLarge",
        "A name, message or body exceeds a size limit.\n\n\
         The code is `body_too_large`, `group_too_large`, `name_too_long` or `trace_too_large`, and the \
         message names the limit and its setting. The buffered pushes of the Queen MQ clients retry \
         this forever, so keep the buffer of each partition below `limits.atomic_group_bytes`.",
    ),
    (
        421,
        "WrongShard",
        "Another shard owns a name, or the client expects another shard or map. Nothing was changed.\n\n\
         The code is `wrong_shard`, and the body has the `map`.",
    ),
    (
        429,
        "Overloaded",
        "Backpressure. Retry after the time in `Retry-After`.\n\n\
         With `oversized: true`, the request is too large for the limit, so send it in parts.\n\n\
         - `backlog_full`: the queue is at its `maxBacklog`, and `group` names the group that holds the \
         backlog. Nothing was stored.\n\n\
         - `quota_exceeded`: the request would exceed a quota of `policy`. Nothing was stored.\n\n\
         - `limit_reached`: a table such as the subscriptions is full. The message says how to free \
         entries.\n\n\
         - `overloaded`: the daemon has too many requests or too little memory.",
    ),
    (431, "HeadersTooLarge", "The URL or the headers are too large."),
    (
        500,
        "InternalError",
        "Stored data is unreadable, or the broker has a bug.\n\n\
         The code is `internal`. For an unreadable message, the `reason` is `corrupt_message`.",
    ),
    (
        503,
        "Unavailable",
        "Retry later. After `timeout` or `outcome_unknown`, the change may be durable.\n\n\
         - `retry`: the daemon is starting or stopping, or the request arrived after its `Comb-Start-By`.\n\n\
         - `no_leader`: no leader was available for five seconds. The request was not executed.\n\n\
         - `timeout`, `outcome_unknown`: resending is safe with transaction ids.\n\n\
         - `encryption_key_missing`, `decryption_failed`: see docs/ENCRYPTION.md.\n\n\
         - `remote_unavailable`: the messages are offloaded, and the archive cannot be read. Nothing \
         was skipped. `reason` is `object_lost` if the archive lacks an object or has a corrupt one.\n\n\
         - `shard_inactive`, `shard_unconfirmed`: see `GET /api/v1/shards`.",
    ),
    (
        507,
        "StorageFull",
        "The disk is full.\n\n\
         The code is `storage_full`. Pops, acks and deletions still work.",
    ),
];

/// The further errors of a route that reads a body.
const BODY_ERRORS: [(u16, &str, &str); 3] = [
    (408, "BodyTimeout", "The body stopped arriving."),
    (415, "UnsupportedEncoding", "The body has a `Content-Encoding`."),
    (
        422,
        "Unprocessable",
        "A contract, an evidence value or a name in a spread queue is well formed but not allowed.",
    ),
];

/// The further error of a route that takes a revision, in `Comb-Revision` or in its body.
const REVISION_ERRORS: [(u16, &str, &str); 1] = [(
    412,
    "PreconditionFailed",
    "The object has changed since the revision that the request names. Nothing was changed.\n\n\
     The code is `precondition_failed`. Read the object again, and decide again.",
)];

/// Requests and responses need separate generators: an `Option` may be omitted in one and is null in the other.
pub(super) struct Schemas {
    pub(super) requests: SchemaGenerator,
    pub(super) responses: SchemaGenerator,
}

impl Schemas {
    pub(super) fn new() -> Schemas {
        let settings = SchemaSettings::draft2020_12()
            .with(|settings| settings.definitions_path = "/components/schemas".into())
            .with_transform(RecursiveTransform(normalize));
        Schemas {
            requests: settings.clone().into_generator(),
            responses: settings.for_serialize().into_generator(),
        }
    }

    pub(super) fn operation(&mut self, route: &Route) -> Map<String, Value> {
        let is_public = route.level == Level::Public;
        let (summary, details) = (route.signature.summary, route.signature.details);
        let description = format!("{summary}. Access level: {}.\n\n{details}", route.level.name());
        let fields = [
            ("operationId", route.signature.id.into()),
            ("tags", json!([route.signature.tag])),
            ("summary", route.signature.summary.into()),
            ("description", description.trim_end().into()),
            ("parameters", parameters::of(route, &mut self.requests).into()),
            ("responses", self.responses(route).into()),
            (
                "security",
                if is_public && route.path != "/auth/me" { json!([]) } else { json!([{"bearer": []}, {}]) },
            ),
            ("x-comb-level", route.level.name().into()),
            ("x-comb-scope", if is_public { json!("public") } else { json!(route.scope) }),
        ];
        let body = self.request_body(route).map(|body| ("requestBody", body));
        fields.into_iter().chain(body).map(|(name, value)| (name.to_owned(), value)).collect()
    }

    fn request_body(&mut self, route: &Route) -> Option<Value> {
        let mut schema = route.signature.body?(&mut self.requests);
        let example: Value = serde_json::from_str(route.example_body).ok()?;
        if let Some(required) = route.signature.required_fields {
            let fields = schema.get_mut("properties")?.as_object_mut()?;
            fields.retain(|name, _| example.get(name).is_some());
            for name in required {
                let field = fields.get_mut(*name)?.as_object_mut()?;
                forbid_null(field);
                forbid_empty(field);
            }
            schema.insert("required".to_owned(), required.into());
            schema.remove("description");
            schema.insert("additionalProperties".to_owned(), false.into());
            RecursiveTransform(normalize).transform(&mut schema);
        }
        let content = json!({"application/json": {"schema": schema, "example": example}});
        Some(json!({"required": route.signature.is_body_required, "content": content}))
    }

    fn responses(&mut self, route: &Route) -> Map<String, Value> {
        let errors = ERRORS.iter().chain(
            BODY_ERRORS
                .iter()
                .filter(|(status, ..)| route.method != "GET" || (*status == 422 && route.target.is_some())),
        );
        let takes_revision = route.target.is_some() || route.example_body.contains(r#""revision""#);
        let errors = errors.chain(REVISION_ERRORS.iter().filter(|_| takes_revision));
        let mut responses: Map<_, _> = errors
            .map(|(status, name, _)| {
                (status.to_string(), json!({"$ref": format!("#/components/responses/{name}")}))
            })
            .collect();
        for outcome in &route.signature.responses {
            let mut response = Map::from_iter([("description".to_owned(), outcome.description.into())]);
            if let Some(body) = outcome.body {
                let mut schema = body(&mut self.responses);
                if !outcome.status.is_success() {
                    schema =
                        json_schema!({"anyOf": [schema, self.responses.subschema_for::<ErrorResponse>()]});
                }
                response.insert("content".to_owned(), json!({"application/json": {"schema": schema}}));
            }
            responses.insert(outcome.status.as_str().to_owned(), response.into());
        }
        if let Some(media_type) = route.signature.media_type {
            let success =
                responses.entry("200").or_insert_with(|| json!({"description": "Success.", "content": {}}));
            if let Some(Value::Object(content)) = success.get_mut("content") {
                let media = if media_type.starts_with("text/") {
                    json!({"schema": {"type": "string"}})
                } else {
                    json!({})
                };
                content.insert(media_type.to_owned(), media);
            }
        }
        responses
    }

    fn components(mut self) -> Value {
        let content =
            json!({"application/json": {"schema": self.responses.subschema_for::<ErrorResponse>()}});
        let retry =
            json!({"Retry-After": {"description": "Seconds to wait.", "schema": {"type": "integer"}}});
        let errors =
            ERRORS.iter().chain(&BODY_ERRORS).chain(&REVISION_ERRORS).map(|(status, name, description)| {
                let headers = if matches!(status, 429 | 503) { retry.clone() } else { json!({}) };
                (name, json!({"description": description, "headers": headers, "content": content}))
            });
        let mut schemas = self.requests.take_definitions(true);
        schemas.append(&mut self.responses.take_definitions(true));
        hide_resets(&mut schemas);
        name_constants(&mut schemas);
        json!({
            "schemas": schemas,
            "responses": errors.collect::<BTreeMap<_, _>>(),
            "securitySchemes": {"bearer": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"}},
        })
    }
}

/// In Go, the constants of all enums share one namespace. An enum that repeats a value of an earlier one gets names with a prefix.
fn name_constants(schemas: &mut Map<String, Value>) {
    let mut taken = BTreeSet::new();
    for (name, schema) in schemas {
        let values = schema["enum"].as_array().into_iter().flatten();
        let values: Vec<_> = values.filter_map(Value::as_str).map(str::to_uppercase).collect();
        if values.iter().any(|value| taken.contains(value)) {
            let names = values.iter().map(|value| format!("{}_{value}", name.to_uppercase()));
            schema["x-enum-varnames"] = names.collect();
        } else {
            taken.extend(values);
        }
    }
}

/// Null resets a setting of a queue, and some generated clients send it for every nullable field that the user left out.
fn hide_resets(schemas: &mut Map<String, Value>) {
    for name in ["ConfigureRequest", "QueueSettingsPatch"] {
        let fields = schemas[name]["properties"].as_object_mut().unwrap();
        for field in fields.values_mut().filter_map(Value::as_object_mut) {
            forbid_null(field);
            if let Some(Value::Array(mut choices)) = field.remove("anyOf") {
                choices.retain(|choice| choice["type"] != "null");
                choices.iter_mut().filter_map(Value::as_object_mut).for_each(forbid_null);
                match choices.as_mut_slice() {
                    [Value::Object(only)] => field.append(only),
                    _ => drop(field.insert("anyOf".to_owned(), choices.into())),
                }
            }
        }
    }
}

pub(super) fn forbid_empty(schema: &mut Map<String, Value>) {
    if schema.get("type").is_some_and(|kind| kind == "string") {
        schema.insert("minLength".to_owned(), 1.into());
    }
}

/// Rewrites what client generators do not understand: `true` for any value, and Rust's integer formats.
pub(super) fn normalize(schema: &mut Schema) {
    if schema.as_bool() == Some(false) {
        return;
    }
    let schema = schema.ensure_object();
    if schema.get("format").is_some_and(|format| format == "uint32") {
        schema.entry("maximum").or_insert(u32::MAX.into());
    }
    if schema.get("format").and_then(Value::as_str).is_some_and(|format| format.starts_with("uint")) {
        schema.insert("format".to_owned(), "int64".into());
    }
    let is_nullable =
        schema.get("type").and_then(Value::as_array).is_some_and(|types| types.contains(&"null".into()));
    if let Some(Value::Array(values)) = schema.get_mut("enum")
        && is_nullable
        && !values.contains(&Value::Null)
    {
        values.push(Value::Null);
    }
}

pub(super) fn document(routes: &[Route]) -> Value {
    let mut schemas = Schemas::new();
    let mut paths: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for route in routes {
        paths
            .entry(route.path.replace("{*", "{"))
            .or_default()
            .insert(route.method.to_ascii_lowercase(), schemas.operation(route));
    }
    let license = json!({"name": env!("CARGO_PKG_LICENSE"), "identifier": env!("CARGO_PKG_LICENSE")});
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Comb", "version": env!("CARGO_PKG_VERSION"), "description": DESCRIPTION, "license": license},
        "tags": TAGS.iter().map(|(name, description)| json!({"name": name, "description": description})).collect::<Value>(),
        "paths": paths,
        "components": schemas.components(),
    })
}

/// Compact JSON, with a line for each member of the objects down to this depth. A diff then shows which route or schema changed.
pub(super) fn in_lines(value: &Value, depth: u8) -> String {
    let Some(members) = value.as_object().filter(|_| depth > 0) else { return value.to_string() };
    let line = |(name, value): (&String, &Value)| format!("{}:{}", json!(name), in_lines(value, depth - 1));
    format!("{{\n{}\n}}", members.iter().map(line).collect::<Vec<_>>().join(",\n"))
}
