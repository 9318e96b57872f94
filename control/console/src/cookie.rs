//! `HttpOnly` cookies, split into numbered parts where the value exceeds a browser's limit.

use axum::http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{COOKIE, SET_COOKIE},
};

use crate::session::Denied;

/// Browsers keep 4,096 bytes of name and value (RFC 6265, 6.1).
const PART_BYTES: usize = 4_000;

#[derive(Clone, Copy, Debug)]
pub struct Cookie<'a> {
    pub name: &'a str,
    /// Attributes besides `Path` and `HttpOnly`.
    pub attributes: &'a str,
    /// The maximum number of parts.
    pub parts: usize,
}

impl Cookie<'_> {
    pub fn read(&self, request: &HeaderMap) -> Option<String> {
        let part = |index| {
            let prefix = format!("{}.{index}=", self.name);
            // Bytes, since another application's cookie on this host need not be ASCII.
            let lines = request.get_all(COOKIE).iter();
            let mut pairs = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
            pairs.find_map(|pair| pair.trim_ascii().strip_prefix(prefix.as_bytes()))
        };
        let encoded = (0..self.parts).map_while(part).collect::<Vec<_>>().concat();
        let (value, _) = form_urlencoded::parse(&encoded).next()?;
        Some(value.into_owned())
    }

    /// The response headers that store `value`, and remove the other parts of an earlier one.
    pub fn set(&self, value: &str) -> Result<HeaderMap, Denied> {
        let encoded: String = form_urlencoded::byte_serialize(value.as_bytes()).collect();
        let (size, limit) = (encoded.len(), self.parts * PART_BYTES);
        if size > limit {
            let error =
                format!("the login needs a cookie of {size} bytes, and the limit is {limit}");
            return Err(Denied::new(StatusCode::BAD_REQUEST, error));
        }
        Ok(self.headers(&encoded))
    }

    pub fn clear(&self) -> HeaderMap {
        self.headers("")
    }

    fn headers(&self, mut encoded: &str) -> HeaderMap {
        let Self {
            name, attributes, ..
        } = self;
        let mut headers = HeaderMap::new();
        for index in 0..self.parts {
            let (part, rest) = encoded.split_at(encoded.len().min(PART_BYTES));
            encoded = rest;
            // The last Max-Age wins (RFC 6265, 5.3).
            let expiry = if part.is_empty() { "; Max-Age=0" } else { "" };
            let line = format!("{name}.{index}={part}; Path=/; HttpOnly; {attributes}{expiry}");
            let mut line = HeaderValue::try_from(line).expect("the value is percent-encoded");
            line.set_sensitive(true);
            headers.append(SET_COOKIE, line);
        }
        headers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_value_up_to_the_limit_is_read_back_among_foreign_cookies() {
        let cookie = Cookie {
            name: "c",
            attributes: "Secure",
            parts: 2,
        };
        for value in [
            "a; Domain=b&c=\r\né +",
            &"x".repeat(4_000),
            &"é".repeat(1_300),
        ] {
            let mut line = "other=ü; xc.0=no".to_owned();
            for set in cookie.set(value).unwrap().values() {
                let (pair, _) = set.to_str().unwrap().split_once(';').unwrap();
                assert!(pair.len() <= 4_096);
                line += &format!("; {pair}");
            }
            let request = HeaderMap::from_iter([(COOKIE, line.parse().unwrap())]);
            assert_eq!(cookie.read(&request).as_deref(), Some(value));
        }
        assert_eq!(cookie.read(&HeaderMap::new()), None);
        assert!(cookie.set(&"x".repeat(8_001)).is_err());
    }
}
