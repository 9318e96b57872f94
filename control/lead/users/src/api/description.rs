//! Parts that all operations of the OpenAPI document share: security schemes, the idempotency key, and middleware
//! errors.

use control_api::http::KEY;
use serde_json::{Map, Value, json};

/// Changes that take no idempotency key: membership changes and interactive streams.
const WITHOUT_KEY: [&str; 2] = ["/v1/leads", "/v1/exec"];

pub(super) fn complete(mut api: Value) -> Value {
    api["components"]["securitySchemes"] = json!({
        "certificate": { "type": "mutualTLS", "description": "role user: weft cert, at the leads' own door" },
        "token": {
            "type": "http",
            "scheme": "bearer",
            "description": "weft token create, or an identity token, at the door for tokens (weft lead --tokens)"
        }
    });
    api["security"] = json!([{ "certificate": [] }, { "token": [] }]);
    let paths = api["paths"].as_object_mut().into_iter().flatten();
    for (path, operations) in paths {
        for (method, operation) in operations.as_object_mut().into_iter().flatten() {
            if let Some(operation) = operation.as_object_mut() {
                extend(path, method, operation);
            }
        }
    }
    api
}

fn extend(path: &str, method: &str, operation: &mut Map<String, Value>) {
    let has_body = operation.contains_key("requestBody");
    let refusals = [
        ("401", "no token, or one that does not count", true),
        ("403", "who asks may not", true),
        ("408", "the request did not come to its end in time", true),
        ("413", "the body is too large", has_body),
        (
            "429",
            "who asks does so too often: Retry-After says when again",
            true,
        ),
    ];
    let responses = operation.entry("responses").or_insert_with(|| json!({}));
    for (status, description, _) in refusals.into_iter().filter(|(.., applies)| *applies) {
        if responses.get(status).is_none() {
            responses[status] = json!({
                "description": description,
                "content": { "application/json": { "schema": { "$ref": "#/components/schemas/Problem" } } }
            });
        }
    }
    if method == "get" || WITHOUT_KEY.iter().any(|it| path.starts_with(it)) {
        return;
    }
    let key = json!({
        "name": KEY,
        "in": "header",
        "required": false,
        "description": "1 to 64 visible ASCII characters: the same change with the same key is carried out once",
        "schema": { "type": "string", "minLength": 1, "maxLength": 64 }
    });
    let parameters = operation.entry("parameters").or_insert_with(|| json!([]));
    if let Some(parameters) = parameters.as_array_mut() {
        parameters.push(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::described;

    #[test]
    fn every_operation_says_who_may_ask_and_how_it_refuses() {
        let api = described();
        let apply = &api["paths"]["/v1/applications"]["post"];
        for status in ["200", "401", "403", "408", "413", "429"] {
            assert!(apply["responses"][status].is_object(), "{status}");
        }
        let has_key = |operation: &Value| {
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            parameters.filter(|it| it["name"] == KEY).count() == 1
        };
        assert!(has_key(apply));
        assert!(has_key(
            &api["paths"]["/v1/clusters/{name}/drain"]["delete"]
        ));
        for (path, method) in [("/v1/applications", "get"), ("/v1/leads", "post")] {
            assert!(!has_key(&api["paths"][path][method]), "{path}");
        }
        assert!(api["components"]["schemas"]["Problem"].is_object());
        assert_eq!(
            api["components"]["securitySchemes"]["token"]["scheme"],
            "bearer"
        );
    }
}
