//! Routes that take the archives of folders and images, and name pushed images.

use std::{convert::Infallible, future::ready, sync::Arc};

use axum::{
    Extension,
    body::Body,
    extract::{Path, Query, State, rejection::QueryRejection},
    http::header::CONTENT_TYPE,
    response::{IntoResponse, Response},
};
use control_api::{
    call::{ImagePush, UploadOffer, UploadQuery},
    http::Changed,
};
use control_model::image::short_name;
use control_state::command::Command;
use futures::{StreamExt, stream};
use tokio::sync::mpsc;
use weft_lead_access::{caller::Authorisation, limits::Limits, problem::Refusal};

use super::{
    Answer, JsonBody, Shared, Users, bad_query, calls::take_place, change, json_body, quotas,
};
use crate::idempotency::Key;

/// Stores the archive of a folder or an image, for a volume's `upload` or `POST /v1/images`. The answer is frames: see the
/// page about the API.
#[utoipa::path(post, path = "/v1/uploads/{namespace}/{digest}",
    params(("namespace" = String, Path), ("digest" = String, Path), UploadQuery),
    request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    responses((status = 200, body = Vec<u8>, content_type = "application/octet-stream")))]
pub(super) async fn upload(
    State(Users { clusters, .. }): State<Users>,
    asking: Authorisation,
    limits: Option<Extension<Arc<Limits>>>,
    Path((namespace, digest)): Path<(String, String)>,
    query: Result<Query<UploadQuery>, QueryRejection>,
    body: Body,
) -> Result<Response, Refusal> {
    let Query(UploadQuery { bytes }) = query.map_err(|error| bad_query(&error))?;
    let offer = UploadOffer {
        namespace: quotas::namespace(&namespace)?,
        digest,
        bytes,
    };
    let place = take_place(limits, &asking)?;
    let body = body
        .into_data_stream()
        .scan((), |(), part| ready(part.ok()));
    let (to, mut frames) = mpsc::channel(1);
    tokio::spawn(async move {
        clusters.receive_user_upload(&offer, body, &to).await;
        drop(place);
    });
    let frames = stream::poll_fn(move |context| frames.poll_recv(context));
    let body = Body::from_stream(frames.map(|it| Ok::<_, Infallible>(it.to_bytes())));
    Ok(([(CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

/// Lets an image's name stand for an upload in one namespace. Versions that have resolved the name keep their image.
#[utoipa::path(post, path = "/v1/images/{namespace}", params(("namespace" = String, Path)), request_body = ImagePush,
    responses((status = 200, body = Changed)))]
pub(super) async fn push_image(
    State(lead): Shared,
    scope: super::scope::Scope,
    key: Key,
    Path(namespace): Path<String>,
    body: JsonBody<ImagePush>,
) -> Answer<Changed> {
    let push = json_body(body)?;
    let namespace = quotas::namespace(&namespace)?;
    let request = key.request(format!("{push:?}").as_bytes());
    let ImagePush { name, digest } = push;
    let is_it = |image: &String| short_name(image) == short_name(&name);
    scope
        .check_off_hosts(&lead, &namespace, |_, it| {
            it.image.as_ref().is_some_and(is_it)
        })
        .await?;
    change(
        &lead,
        &request,
        Command::PushImage {
            namespace,
            name,
            digest,
        },
    )
    .await
}
