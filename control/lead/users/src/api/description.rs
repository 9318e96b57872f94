//! The OpenAPI document: what each handler declares, and what routes share: security schemes, required access, the
//! idempotency key and common errors.

use std::sync::LazyLock;

use axum::Json;
use control_api::http::KEY;
use serde_json::{Value, json};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use weft_lead_access::roles::Permission;

use super::routes;

/// Posts that take no idempotency key: membership changes, interactive streams, and plans and conversions, which change nothing.
const WITHOUT_KEY: [&str; 5] = [
    "/v1/convert",
    "/v1/leads",
    "/v1/exec",
    "/v1/port-forward",
    "/v1/plan",
];
/// The operation's field that names the least access that it takes.
const ACCESS: &str = "x-weft-access";
/// The field of the operations that also admit an operator, for its own cluster.
const OPERATOR: &str = "x-weft-operator";

#[derive(OpenApi)]
#[openapi(info(
    title = "Weft control API",
    description = "Any lead answers; changes go through the leader."
))]
struct Head;

/// This description.
#[utoipa::path(get, path = "/openapi.json", responses((status = 200, body = Object)))]
pub(super) async fn document() -> Json<&'static Value> {
    static DOCUMENT: LazyLock<Value> = LazyLock::new(describe);
    Json(&DOCUMENT)
}

fn describe() -> Value {
    let mut router = OpenApiRouter::with_openapi(Head::openapi());
    let mut paths = json!({});
    for (permission, route) in routes::all() {
        for (path, item) in &route.1.paths {
            for (method, operation) in json!(item).as_object().into_iter().flatten() {
                paths[path][method] = complete(operation.clone(), (method, path), permission);
            }
        }
        router = router.routes(route);
    }
    let mut api = json!(router.into_openapi());
    // JSON is YAML, and few generators send the latter.
    paths["/v1/applications"]["post"]["requestBody"]["content"]["application/json"] =
        json!({ "schema": { "type": "object", "additionalProperties": true } });
    api["paths"] = paths;
    tuples_as_arrays(&mut api["components"]);
    api["components"]["securitySchemes"] = json!({
        "certificate": {
            "type": "mutualTLS",
            "description": "A certificate of role user (weft cert issue), at the address of weft lead --listen."
        },
        "token": {
            "type": "http",
            "scheme": "bearer",
            "description": "A token (weft token create) or an identity token, at the address of weft lead --listen-tokens."
        }
    });
    api["security"] = json!([{ "certificate": [] }, { "token": [] }]);
    api
}

fn complete(mut operation: Value, (method, path): (&str, &str), permission: Permission) -> Value {
    operation[ACCESS] = json!(permission.least_access());
    if permission.admits_operators() {
        operation[OPERATOR] = json!(true);
    }
    operation["tags"] = json!([path.split('/').nth(2).unwrap_or("description")]);
    let has_key = method != "get" && !WITHOUT_KEY.iter().any(|it| path.starts_with(it));
    if has_key {
        let own = operation["parameters"].as_array().into_iter().flatten();
        operation["parameters"] = own.cloned().chain([key_header()]).collect();
    }
    let has_body = operation.get("requestBody").is_some();
    let shared = [
        ("400", has_body || operation.get("parameters").is_some()),
        ("401", true),
        ("403", true),
        ("408", true),
        ("409", has_key),
        ("413", has_body),
        ("429", true),
        ("503", true),
    ];
    for (status, _) in shared.into_iter().filter(|(_, applies)| *applies) {
        operation["responses"][status]["content"] =
            json!({ "application/json": { "schema": { "$ref": "#/components/schemas/Problem" } } });
    }
    for (status, response) in operation["responses"].as_object_mut().into_iter().flatten() {
        if response["description"].as_str().is_none_or(str::is_empty) {
            response["description"] = json!(meaning(status));
        }
        mark_raw_bytes(response);
    }
    if has_body {
        mark_raw_bytes(&mut operation["requestBody"]);
    }
    operation
}

/// Client generators reject the `items: false` with which utoipa ends a tuple.
fn tuples_as_arrays(schema: &mut Value) {
    let Value::Object(fields) = schema else {
        return;
    };
    if let Some(Value::Array(items)) = fields.get("prefixItems").cloned()
        && let Some(item) = items
            .first()
            .filter(|first| items.iter().all(|it| it == *first))
    {
        fields.remove("prefixItems");
        fields.insert("items".to_owned(), item.clone());
        fields.extend(["minItems", "maxItems"].map(|key| (key.to_owned(), json!(items.len()))));
    }
    fields.values_mut().for_each(tuples_as_arrays);
}

fn key_header() -> Value {
    json!({
        "name": KEY, "in": "header", "required": false,
        "description": "1 to 64 visible ASCII characters: the same change with the same key is carried out once.",
        "schema": { "type": "string", "minLength": 1, "maxLength": 64 },
    })
}

/// utoipa would describe a JSON array of numbers. OpenAPI 3.1 needs no schema for raw bytes, but generators do.
fn mark_raw_bytes(body: &mut Value) {
    if let Some(media) = body.pointer_mut("/content/application~1octet-stream") {
        *media = json!({ "schema": { "type": "string", "format": "binary" } });
    }
}

fn meaning(status: &str) -> Option<&'static str> {
    Some(match status {
        "200" => "Success.",
        "400" => "The path, the query, a header or the body is invalid.",
        "401" => "The token is missing, unknown, expired or revoked.",
        "403" => "The caller lacks the access, or the change exceeds a quota.",
        "404" => "The named object does not exist.",
        "408" => "The request did not end in time.",
        "409" => {
            "The current state forbids it, or the idempotency key was used for another request."
        }
        "410" => "The revision is no longer known.",
        "413" => "The body is too large.",
        "429" => {
            "The caller has too many requests, watches or calls; Retry-After, if present, says when to retry."
        }
        "503" => {
            "A majority of leads, a feature level, an agent or the token's issuer is unavailable."
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, env, fs};

    use super::*;

    /// Each with its method and path.
    fn operations() -> Vec<(String, Value)> {
        let api = describe();
        let paths = api["paths"].as_object().unwrap().iter();
        let all = paths.flat_map(|(path, item)| {
            let methods = item.as_object().unwrap().iter();
            methods.map(move |(method, it)| (format!("{method} {path}"), it.clone()))
        });
        all.collect()
    }

    #[test]
    fn the_description_is_the_golden_one() {
        let mut api = describe();
        api.sort_all_objects();
        let text = format!("{api:#}\n");
        assert!(
            !text.contains(r#""items": false"#),
            "use a struct instead of this tuple"
        );
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/openapi.json");
        if env::var("INSTA_UPDATE").is_ok_and(|update| update == "always") {
            fs::write(path, &text).unwrap();
        }
        assert!(
            fs::read_to_string(path).unwrap() == text,
            "docs/openapi.json is out of date: cargo xtask fix"
        );
    }

    #[test]
    fn the_access_of_each_route_is_the_golden_one() {
        let row = |(route, it): (String, Value)| {
            let operator = it.get(OPERATOR).map_or("", |_| " (and operator)");
            format!("{:8} {route}{operator}\n", it[ACCESS].as_str().unwrap())
        };
        insta::assert_snapshot!(operations().into_iter().map(row).collect::<String>());
    }

    #[test]
    fn operations_have_unique_ids_and_described_responses_as_openapi_demands() {
        let mut ids = BTreeSet::new();
        for (route, operation) in operations() {
            let id = operation["operationId"].to_string();
            assert!(ids.insert(id), "{route}: give it an operation_id");
            for (status, response) in operation["responses"].as_object().unwrap() {
                assert!(response["description"].is_string(), "{route}: {status}");
            }
        }
    }

    #[test]
    fn viewers_change_nothing_and_a_deployer_s_path_names_its_namespace() {
        for (permission, (_, paths, _)) in routes::all() {
            let (path, item) = paths.paths.first_key_value().unwrap();
            match permission {
                Permission::Reading | Permission::ReadingCluster => {
                    assert!(item.get.is_some() || path == "/v1/plan", "{path}")
                }
                Permission::Deploying => assert!(path.contains("{namespace}"), "{path}"),
                Permission::DeployingByBody
                | Permission::Operating
                | Permission::Administration => {}
            }
        }
    }
}
