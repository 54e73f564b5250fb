//! Builds the router and the OpenAPI 3.1 document from one list of routes, so that the document has every route.

use super::{SharedAdmin, access};
use atone_tc_server_management::api;
use axum::Router;
use axum::handler::Handler;
use axum::http::{Method, StatusCode};
use axum::routing::{MethodRouter, get, post};
use schemars::JsonSchema;
use schemars::r#gen::{SchemaGenerator, SchemaSettings};
use schemars::schema::{Schema, SchemaObject};
use serde_json::{Value, json};

type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

/// A handler and its description.
pub(super) struct Route {
    method: Method,
    path: &'static str,
    /// The `operationId`, from which client generators name their functions.
    id: &'static str,
    handler: MethodRouter<SharedAdmin>,
    /// The names of its query parameters.
    query: &'static [&'static str],
    body: Option<SchemaFn>,
    /// The JSON reply and its status codes. `None` for plain text.
    reply: Option<(SchemaFn, &'static [u16])>,
}

impl Route {
    pub(crate) fn get<T: 'static>(
        path: &'static str,
        id: &'static str,
        handler: impl Handler<T, SharedAdmin>,
    ) -> Self {
        Self { method: Method::GET, path, id, handler: get(handler), query: &[], body: None, reply: None }
    }

    pub(crate) fn post<T: 'static>(
        path: &'static str,
        id: &'static str,
        handler: impl Handler<T, SharedAdmin>,
    ) -> Self {
        Self { method: Method::POST, path, id, handler: post(handler), query: &[], body: None, reply: None }
    }

    pub(crate) fn query(self, query: &'static [&'static str]) -> Self {
        Self { query, ..self }
    }

    pub(crate) fn body<T: JsonSchema>(self) -> Self {
        Self { body: Some(SchemaGenerator::subschema_for::<T>), ..self }
    }

    pub(crate) fn reply<T: JsonSchema>(self, codes: &'static [u16]) -> Self {
        Self { reply: Some((SchemaGenerator::subschema_for::<T>, codes)), ..self }
    }

    /// The route's entry in the document. The types of its body and its reply are added to the two generators.
    fn operation(&self, requests: &mut SchemaGenerator, replies: &mut SchemaGenerator) -> Value {
        let in_path = self.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let in_query = self.query.iter().map(|name| parameter(name, "query"));
        let parameters: Vec<_> = in_path.map(|name| parameter(name, "path")).chain(in_query).collect();
        let mut operation =
            json!({ "operationId": self.id, "parameters": parameters, "responses": self.responses(replies) });
        if let Some(body) = self.body {
            operation["requestBody"] = json!({ "content": content(&json!(body(requests))) });
        }
        if let Some(role) = access::needed(&self.method, self.path) {
            // The route needs a token with this role. The empty alternative is for a coordinator that has no tokens configured.
            operation["security"] = json!([{ "token": [role.as_str()] }, {}]);
        }
        operation
    }

    /// The route's responses by status code. With a listed code that is no success, such as 409, the body may be either the reply
    /// or an error.
    fn responses(&self, schemas: &mut SchemaGenerator) -> Value {
        let error = json!(schemas.subschema_for::<api::Error>());
        let mut responses = json!({ "default": { "description": "Error", "content": content(&error) } });
        let Some((reply, codes)) = self.reply else {
            responses["200"] = json!({ "description": "OK", "content": { "text/plain": {} } });
            return responses;
        };
        let reply = reply(schemas);
        for code in codes.iter().filter_map(|code| StatusCode::from_u16(*code).ok()) {
            let schema = if code.is_success() { json!(reply) } else { json!({ "anyOf": [reply, error] }) };
            responses[code.as_str()] =
                json!({ "description": code.canonical_reason(), "content": content(&schema) });
        }
        responses
    }
}

fn content(schema: &Value) -> Value {
    json!({ "application/json": { "schema": schema } })
}

/// Describes a parameter whose `place` is `path` or `query`. Routes list only names, so the name decides the type.
fn parameter(name: &str, place: &str) -> Value {
    let kind = match name {
        "limit" | "older_than_ms" | "newer_than_ms" | "node" | "connection" => "integer",
        "all" | "forced" => "boolean",
        _ => "string",
    };
    json!({ "name": name, "in": place, "required": place == "path", "schema": { "type": kind } })
}

pub(super) fn router(routes: Vec<Route>) -> Router<SharedAdmin> {
    routes.into_iter().fold(Router::new(), |router, route| router.route(route.path, route.handler))
}

/// The OpenAPI document. Requests and replies have separate schema generators, because only the fields of replies become
/// required. Only the leader serves `leader_routes`, and other nodes redirect to it. Every node serves `node_routes` itself.
pub(super) fn document(leader_routes: &[Route], node_routes: &[Route]) -> Value {
    let mut settings = SchemaSettings::draft2019_09();
    settings.definitions_path = "#/components/schemas/".to_owned();
    let mut requests = settings.clone().into_generator();
    let mut replies = settings.into_generator();
    let mut paths = json!({});
    for (routes, redirects) in [(leader_routes, true), (node_routes, false)] {
        for route in routes {
            let mut operation = route.operation(&mut requests, &mut replies);
            if redirects {
                operation["responses"]["307"] = json!({ "description": "Redirect to the leader" });
            }
            paths[route.path][route.method.as_str().to_lowercase()] = operation;
        }
    }
    let mut schemas = replies.take_definitions();
    schemas.values_mut().for_each(require_written_fields);
    schemas.extend(requests.take_definitions());
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Atone coordinator", "version": env!("CARGO_PKG_VERSION") },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
    })
}

/// Marks the fields that a reply always has as required.
///
/// A reply's fields have defaults only so that replies of other releases can be read. schemars records such a default unless
/// `skip_serializing_if` omits it. So each field with a recorded default is always written.
fn require_written_fields(schema: &mut Schema) {
    let Schema::Object(SchemaObject { object: Some(object), .. }) = schema else { return };
    for (name, field) in &mut object.properties {
        if let Schema::Object(field) = field
            && field.metadata().default.take().is_some()
        {
            object.required.insert(name.clone());
        }
    }
}
