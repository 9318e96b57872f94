//! `POST /v1/convert`.

use control_api::http::{Converted, NoteSeverity, SourceFormat};
use http::StatusCode;
use serde_json::json;

use crate::{goal, mesh::TestMesh, placement::apply};

const COMPOSE: &str = "name: blog
services:
  web:
    image: nginx:${TAG}
    secrets: [key]
secrets:
  key: { file: ./key.txt }
";
pub(crate) const PROJECT: [(&str, &str); 5] = [
    (
        "compose.override.yaml",
        "services: { web: { image: 'caddy:${TAG}' } }",
    ),
    ("compose.yaml", COMPOSE),
    (".env", "TAG=7"),
    ("key.txt", "abc"),
    ("README", "hello"),
];

pub(crate) fn request(files: &[(&str, &str)]) -> String {
    let files = files
        .iter()
        .map(|(name, text)| json!({ "name": name, "text": text }));
    json!({ "files": Vec::from_iter(files) }).to_string()
}

async fn convert(mesh: &TestMesh, files: &[(&str, &str)]) -> Converted {
    mesh.post("a", "/v1/convert", &request(files)).await.1
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compose_project_is_converted_from_the_request_alone() {
    let mesh = TestMesh::elected(&["a"]).await;
    let converted = convert(&mesh, &PROJECT).await;
    assert_eq!(converted.format, SourceFormat::Compose);
    assert_eq!(converted.applications, ["default/blog"], "{converted:?}");
    assert_eq!(converted.secrets[0].value_base64, "YWJj");
    let ignored = converted
        .notes
        .iter()
        .filter(|it| it.message.contains("file is ignored"));
    assert_eq!(Vec::from_iter(ignored.map(|it| &it.file)), ["README"]);
    assert!(converted.goal.unwrap().contains("caddy:7"));

    // The lead runs in this process, so it has this file and this variable.
    let file = mesh.path().join("key.txt");
    std::fs::write(&file, "abc").unwrap();
    assert!(std::env::var("PATH").is_ok());
    let compose = COMPOSE.replace("${TAG}", "${PATH:-unset}");
    let converted = convert(&mesh, &[("compose.yaml", &compose), PROJECT[3]]).await;
    assert!(converted.goal.unwrap().contains("nginx:unset"));
    let compose = compose.replace("./key.txt", file.to_str().unwrap());
    let converted = convert(&mesh, &[("compose.yaml", &compose)]).await;
    assert_eq!(converted.secrets, []);
    assert!(
        converted
            .notes
            .iter()
            .any(|it| it.message.contains("not among the uploaded")),
        "{converted:?}"
    );
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn goal_files_pass_through_and_mistakes_are_notes_at_their_lines() {
    let mesh = TestMesh::elected(&["a"]).await;
    let (one, two) = (goal("one"), format!("---{}", goal("two")));
    assert_eq!(
        convert(&mesh, &[("a", &one)]).await.goal.as_ref(),
        Some(&one)
    );
    let marked = format!("\u{feff}{two}");
    let both = convert(&mesh, &[("a", one.trim_end()), ("b", &marked)]).await;
    assert_eq!(both.applications, ["shop/one", "shop/two"], "{both:?}");
    assert_eq!(
        apply(&mesh, &both.goal.unwrap()).await.applications.len(),
        2
    );

    let wrong = two.replace("100m", "100x");
    for (files, line) in [
        (vec![("a", one.trim_end()), ("b", &wrong)], 10),
        (vec![("b", "services:\n  web:\n    image: a: b\n")], 3),
    ] {
        let Converted { goal, notes, .. } = convert(&mesh, &files).await;
        assert_eq!(
            (goal, notes[0].severity, &*notes[0].file, notes[0].line),
            (None, NoteSeverity::Error, "b", Some(line))
        );
    }
    for files in [
        &[][..],
        &[("../a", "")],
        &[("/a", "")],
        &[("a", ""), ("./a", "")],
    ] {
        let (status, text) = mesh.ask("a", "POST", "/v1/convert", &request(files)).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{text}");
    }
    mesh.end().await;
}
