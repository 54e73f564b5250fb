//! Checks replies against the OpenAPI document. Unlike JSON Schema, it also refuses undocumented fields.

use serde_json::Value;
use std::sync::LazyLock;

pub(crate) static DOCUMENT: LazyLock<Value> = LazyLock::new(atone_tc_server::parts::openapi_document);

/// Whether a path is an instance of a template such as `/v1/transactions/{xid}`.
pub(crate) fn fits(template: &str, path: &str) -> bool {
    template.split('/').count() == path.split('/').count()
        && template
            .split('/')
            .zip(path.split('/'))
            .all(|(wanted, part)| wanted == part || wanted.starts_with('{'))
}

/// Panics unless the document allows this reply.
pub(crate) fn check(method: &str, path: &str, status: u16, reply: &Value) {
    let route = DOCUMENT["paths"].as_object().unwrap().iter().find(|(template, _)| fits(template, path));
    let Some(operation) = route.and_then(|(_, route)| route.get(method.to_lowercase())) else {
        return assert!(status >= 400, "{method} {path} is not documented");
    };
    let response =
        operation["responses"].get(status.to_string()).unwrap_or(&operation["responses"]["default"]);
    let schema = &response["content"]["application/json"]["schema"];
    assert!(is_valid(schema, reply), "{method} {path}: {status} {reply} does not match {schema}");
}

pub(crate) fn is_valid(schema: &Value, value: &Value) -> bool {
    if let Some(allowed) = schema.as_bool() {
        return allowed;
    }
    schema.as_object().unwrap().iter().all(|(keyword, rule)| {
        let mut rules = rule.as_array().map_or(std::slice::from_ref(rule), Vec::as_slice).iter();
        let mut fields = value.as_object().into_iter().flatten();
        match keyword.as_str() {
            "$ref" => is_valid(DOCUMENT.pointer(&rule.as_str().unwrap()[1..]).unwrap(), value),
            "anyOf" => rules.any(|schema| is_valid(schema, value)),
            "enum" => rules.any(|allowed| allowed == value),
            "type" => rules.any(|name| has_type(value, name)),
            "required" => rules.all(|name| value.get(name.as_str().unwrap()).is_some()),
            "properties" => {
                fields.all(|(name, field)| rule.get(name).is_some_and(|rule| is_valid(rule, field)))
            }
            "additionalProperties" => fields.all(|(_, field)| is_valid(rule, field)),
            "items" => value.as_array().into_iter().flatten().all(|item| is_valid(rule, item)),
            "minimum" => !value.is_number() || value.as_f64() >= rule.as_f64(),
            "description" | "format" => true,
            _ => panic!("the keyword {keyword} is not checked"),
        }
    })
}

fn has_type(value: &Value, name: &Value) -> bool {
    match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => name == "number" || name == "integer" && !number.is_f64(),
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    }
}
