//! `/openapi.json`: the description of this interface, derived from the handlers and their types.
//!
//! This module adds what all operations have in common.

use super::parameters::{TimeoutHeader, TimeoutMs};
use super::{HTTP, auth, batch, events, increment, keys, list, share, sql, transactions, watch};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use rangedb_json::schema::{self, reference};
use serde_json::{Map, Value, json};
use std::sync::LazyLock;
use utoipa::{IntoParams as _, OpenApi};

/// Made for the first request that wants it.
static TEXT: LazyLock<String> = LazyLock::new(|| format!("{:#}\n", document()));

#[derive(OpenApi)]
#[openapi(paths(
    keys::get,
    keys::put,
    keys::patch,
    keys::delete,
    increment::increment,
    list::list,
    list::delete,
    batch::apply,
    share::share,
    sql::query,
    transactions::begin,
    transactions::commit,
    transactions::roll_back,
    watch::watch,
    auth::log_in,
    auth::log_out,
    auth::who_am_i,
    auth::list_users,
    auth::put_user,
    auth::delete_user,
    auth::list_roles,
    auth::put_role,
    auth::delete_role,
    auth::list_api_keys,
    auth::create_api_key,
    auth::delete_api_key,
    describe,
))]
struct Handlers;

/// Returns this document.
#[utoipa::path(get, path = "/openapi.json", operation_id = "openapi",
    responses((status = 200, description = "OpenAPI 3.1", body = Object)))]
pub async fn describe() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], TEXT.as_str()).into_response()
}

/// The whole description.
pub fn document() -> Value {
    let mut document = parse(Handlers::openapi().to_json());
    document["info"] = json!({
        "title": "RangeDB",
        "version": env!("CARGO_PKG_VERSION"),
        "description": "Keys and values over HTTP. docs/reference/rest.md has an example of each call.",
    });
    document["security"] = json!([{ "bearer": [] }, {}]);
    let components = &mut document["components"];
    components["securitySchemes"] = json!({ "bearer": { "type": "http", "scheme": "bearer" } });
    let schemas = &mut components["schemas"];
    schema::refine(schemas);
    transactions::refine(schemas);
    share::refine(schemas);
    auth::refine(schemas);
    events::refine(schemas);
    for (path, operations) in document["paths"].as_object_mut().into_iter().flatten() {
        for operation in operations.as_object_mut().into_iter().flat_map(Map::values_mut) {
            complete(path, operation);
        }
    }
    // `utoipa` describes an optional body as one that may be `null`, and a body without a type as optional.
    document["paths"]["/transactions"]["post"]["requestBody"]["required"] = json!(false);
    document["paths"]["/keys/{key}"]["put"]["requestBody"]["required"] = json!(true);
    document
}

/// `utoipa` has compiled the code that writes its types as text. `json!` would compile it again, for values.
fn parse(text: serde_json::Result<String>) -> Value {
    text.and_then(|text| text.parse()).expect("the description of the API is JSON")
}

fn complete(path: &str, operation: &mut Value) {
    if let Some(members) = operation.as_object_mut() {
        // They would be the names of our modules, of which generators make classes.
        members.remove("tags");
    }
    if HTTP.open_paths.contains(&path) {
        operation["security"] = json!([]);
    }
    if path != "/openapi.json" {
        let own = operation["parameters"].as_array().cloned().unwrap_or_default();
        let common = [TimeoutMs::into_params(|| None), TimeoutHeader::into_params(|| None)];
        let common =
            common.into_iter().flatten().map(|parameter| parse(serde_json::to_string(&parameter)));
        operation["parameters"] = own.into_iter().chain(common).collect();
    }
    for body in ["/requestBody", "/responses/200"] {
        if let Some(value) =
            operation.pointer_mut(&format!("{body}/content/application~1octet-stream"))
        {
            value["schema"] = json!({ "type": "string", "format": "binary" });
        }
    }
    let responses = &mut operation["responses"];
    responses["default"] =
        json!({ "description": "An error (RFC 9457). `retry` says whether to repeat the request" });
    for (status, response) in responses.as_object_mut().into_iter().flatten() {
        if !status.starts_with(['2', '3']) {
            response["content"] =
                json!({ "application/problem+json": { "schema": reference("Problem") } });
        }
    }
    // The HTTP server sends these, without a body.
    responses["414"] = json!({ "description": "The URI has more than 64 KiB" });
    responses["431"] = json!({ "description": "The head of the request has more than 64 KiB" });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reference_has_its_schema_and_every_schema_is_used() {
        let document = document();
        let text = document.to_string();
        let names = text.split("\"#/components/schemas/").skip(1);
        let mut used: Vec<&str> = names.map(|rest| rest.split('"').next().unwrap()).collect();
        used.sort_unstable();
        used.dedup();
        let mut defined: Vec<&String> =
            document["components"]["schemas"].as_object().unwrap().keys().collect();
        defined.sort_unstable();
        assert_eq!(used, defined);
    }
}
