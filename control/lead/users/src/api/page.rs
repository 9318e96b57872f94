//! The parameters `q`, `offset` and `limit`.

use std::fmt::Display;

use axum::{
    extract::{FromRequestParts, Query},
    http::request::Parts,
};
use control_api::http::{PageQuery, SearchQuery};
use control_model::name::Name;
use weft_lead_access::problem::Refusal;

use super::{params, parse_name};

#[derive(Clone, Debug)]
pub(super) struct Page {
    /// In lower case.
    search: Option<String>,
    window: PageQuery,
}

impl Page {
    /// True if the request has any of the parameters.
    pub(super) fn is_requested(&self) -> bool {
        self.search.is_some() || self.window != PageQuery::default()
    }

    pub(super) fn limited(mut self, default: u32, max: u32) -> Result<Self, Refusal> {
        let limit = *self.window.limit.get_or_insert(default);
        if limit > max {
            let error = format!("{limit} is too large: use at most {max}, and offset for the rest");
            return Err(Refusal::field("limit", &limit.to_string(), error));
        }
        Ok(self)
    }

    pub(super) fn matches(&self, text: impl Display) -> bool {
        let search = self.search.as_deref().filter(|it| !it.is_empty());
        search.is_none_or(|it| text.to_string().to_lowercase().contains(it))
    }

    pub(super) fn of<'a, T>(&self, matches: &'a [T]) -> &'a [T] {
        let offset = self.window.offset.unwrap_or(0) as usize;
        let limit = self.window.limit.unwrap_or(u32::MAX) as usize;
        let rest = matches.get(offset..).unwrap_or_default();
        &rest[..limit.min(rest.len())]
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Page {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Refusal> {
        let SearchQuery { q } = params(Query::try_from_uri(&parts.uri))?;
        Ok(Self {
            search: q.map(|it| it.to_lowercase()),
            window: params(Query::try_from_uri(&parts.uri))?,
        })
    }
}

/// Parses a name that may be left out or empty, as a form sends it.
pub(super) fn optional_name(field: &str, text: Option<&str>) -> Result<Option<Name>, Refusal> {
    let parse = |text: &str| parse_name(field, text);
    text.filter(|it| !it.is_empty()).map(parse).transpose()
}
