//! Validates responses against the daemon's OpenAPI document. Unlike the document, it allows no undocumented field.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::thread;

use boon::{Compiler, SchemaIndex, Schemas};
use serde_json::{Value, json};

use crate::{Daemon, SMALL_FILES};

/// Longer responses repeat the same rows, and validating them would slow down the load tests.
const MAX_BYTES: usize = 16 << 10;

/// The document with its schemas compiled.
pub struct OpenApi {
    pub document: Value,
    schemas: Schemas,
    /// By the JSON text of each body and parameter schema.
    compiled: HashMap<String, SchemaIndex>,
}

impl OpenApi {
    /// Loads the document once, from a separate daemon so that no test's metrics count the request.
    pub fn get() -> &'static OpenApi {
        static LOADED: OnceLock<OpenApi> = OnceLock::new();
        let download = || {
            let daemon = Daemon::start(SMALL_FILES);
            let client = reqwest::blocking::Client::builder()
                .tls_built_in_root_certs(false)
                .no_proxy()
                .build()
                .unwrap();
            client.get(format!("{}/openapi.json", daemon.url())).send().unwrap().json().unwrap()
        };
        LOADED.get_or_init(|| OpenApi::compile(thread::spawn(download).join().unwrap()))
    }

    fn compile(mut document: Value) -> OpenApi {
        let mut used = Vec::new();
        close_objects(&mut document, &mut used);
        let used: HashMap<_, _> = used.into_iter().map(|schema| (schema.to_string(), schema)).collect();
        let root =
            json!({"$defs": document["components"]["schemas"], "anyOf": Vec::from_iter(used.values())});
        let root = root.to_string().replace("#/components/schemas/", "#/$defs/").parse().unwrap();
        let (mut compiler, mut schemas) = (Compiler::new(), Schemas::new());
        compiler.enable_format_assertions();
        compiler.add_resource("urn:comb", root).unwrap();
        let compiled = used
            .into_keys()
            .enumerate()
            .map(|(index, text)| {
                (text, compiler.compile(&format!("urn:comb#/anyOf/{index}"), &mut schemas).unwrap())
            })
            .collect();
        OpenApi { document, schemas, compiled }
    }

    /// Validates a value against the `schema` of a body or parameter in the document.
    pub fn validate(&self, schema: &Value, value: &Value) -> Result<(), String> {
        let index = self.compiled.get(&schema.to_string()).ok_or("no JSON body is documented")?;
        self.schemas.validate(value, *index).map_err(|error| format!("{error:#}"))
    }

    /// Validates the status and JSON body of a response, if the request matches a route.
    pub fn check_response(&self, method: &str, path: &str, status: u16, body: &str) -> Result<(), String> {
        let Some(operation) = self.operation(method, path) else { return Ok(()) };
        let mut response =
            operation["responses"].get(status.to_string()).ok_or("the status is not documented")?;
        if let Some(reference) = response["$ref"].as_str() {
            response = self.document.pointer(&reference[1..]).unwrap();
        }
        // Payloads may be valid JSON that `Value` cannot hold, such as 1e999.
        match (body.len() <= MAX_BYTES).then(|| body.parse()) {
            Some(Ok(body)) => self.validate(&response["content"]["application/json"]["schema"], &body),
            _ => Ok(()),
        }
    }

    fn operation(&self, method: &str, path: &str) -> Option<&Value> {
        let matches = |template: &str| {
            template
                .split('/')
                .zip(path.split('/'))
                .all(|(wanted, found)| wanted == found || wanted.starts_with('{'))
                && template.split('/').count() == path.split('/').count()
        };
        // Paths are sorted, so a literal segment comes before a parameter.
        let (_, methods) =
            self.document["paths"].as_object()?.iter().find(|(template, _)| matches(template))?;
        methods.get(method.to_ascii_lowercase())
    }
}

/// Forbids undeclared properties, and collects the values of the `schema` keys.
fn close_objects(value: &mut Value, schemas: &mut Vec<Value>) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| close_objects(item, schemas)),
        Value::Object(object) => {
            object.values_mut().for_each(|member| close_objects(member, schemas));
            if object.contains_key("properties") {
                object.insert("additionalProperties".to_owned(), false.into());
            }
            schemas.extend(object.get("schema").cloned());
        }
        _ => {}
    }
}
