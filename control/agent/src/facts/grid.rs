//! Carbon intensity and prices of the power grid, from Electricity Maps and Great Britain's Carbon Intensity API.

use std::path::Path;

use control_model::goal::yaml;
use http::HeaderValue;
use serde::{Deserialize, de::DeserializeOwned};

use super::{
    http::HttpClient,
    reading::{Reading, format_time, parse_time},
};
use crate::config::{ElectricityMapsConfig, GreatBritainConfig};

const HOUR_MS: u64 = 3_600_000;

/// The carbon intensity of a zone of Electricity Maps, over the life cycle of its plants.
pub(super) async fn zone_carbon(
    client: &HttpClient,
    config: &ElectricityMapsConfig,
) -> Result<Reading, String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Latest {
        zone: String,
        carbon_intensity: Option<f64>,
        datetime: String,
    }

    let path = "/v3/carbon-intensity/latest?emissionFactorType=lifecycle";
    let latest: Latest = ask_zone(client, config, path).await?;
    check_zone(config, &latest.zone)?;
    reading(latest.carbon_intensity, &latest.datetime)
}

/// The day-ahead price that holds at `now_ms`, EUR/MWh.
pub(super) async fn zone_price(
    client: &HttpClient,
    config: &ElectricityMapsConfig,
    now_ms: u64,
) -> Result<Reading, String> {
    #[derive(Deserialize)]
    struct Prices {
        zone: Option<String>,
        data: Vec<Price>,
    }

    #[derive(Deserialize)]
    struct Price {
        datetime: String,
        value: Option<f64>,
        unit: String,
    }

    let hour_ms = now_ms - now_ms % HOUR_MS;
    let (start, end) = (
        format_time(hour_ms.saturating_sub(2 * HOUR_MS)),
        format_time(hour_ms + HOUR_MS),
    );
    let path = format!("/v4/price-day-ahead/actual?start={start}&end={end}");
    let prices: Prices = ask_zone(client, config, &path).await?;
    check_zone(config, prices.zone.as_ref().unwrap_or(&config.zone))?;
    if prices.data.iter().any(|it| it.unit != "EUR/MWh") {
        return Err(format!(
            "zone {} has no prices in EUR/MWh: convert them into a file",
            config.zone
        ));
    }
    let readings = prices
        .data
        .iter()
        .filter_map(|it| reading(it.value, &it.datetime).ok());
    let current = readings
        .filter(|it| it.at_ms <= now_ms)
        .max_by_key(|it| it.at_ms);
    current.ok_or_else(|| format!("zone {} has no price for this hour", config.zone))
}

async fn ask_zone<T: DeserializeOwned>(
    client: &HttpClient,
    config: &ElectricityMapsConfig,
    path: &str,
) -> Result<T, String> {
    let token = token(&config.token_file).await?;
    // By default the service answers for the caller's own location if it does not know the zone.
    let path = format!("{path}&zone={}&disableCallerLookup=true", config.zone);
    let body = client.get(&config.url, &path, Some(token)).await?;
    // The mark stands in a field that differs by route.
    if String::from_utf8_lossy(&body).contains("SANDBOX_MODE_DATA") {
        return Err(
            "the token is a sandbox key, whose figures are made up: use a live key".to_owned(),
        );
    }
    decode(&body)
}

fn check_zone(config: &ElectricityMapsConfig, answered: &str) -> Result<(), String> {
    match answered.eq_ignore_ascii_case(&config.zone) {
        true => Ok(()),
        false => Err(format!(
            "the answer is for another zone than {}: check its spelling",
            config.zone
        )),
    }
}

/// Reads the file anew, so that a new token needs no restart.
async fn token(file: &Path) -> Result<HeaderValue, String> {
    let bytes = tokio::fs::read(file).await;
    let text = bytes.and_then(|bytes| Ok(yaml::decode(&bytes)?));
    let text = text.map_err(|error| format!("failed to read {}: {error}", file.display()))?;
    let token = HeaderValue::from_str(text.trim())
        .ok()
        .filter(|it| !it.is_empty());
    let mut token = token.ok_or_else(|| {
        format!(
            "{} holds no token: write it there, on one line",
            file.display()
        )
    })?;
    token.set_sensitive(true);
    Ok(token)
}

/// Great Britain's carbon intensity in this half-hour: the forecast, until the actual figure is known.
pub(super) async fn british_carbon(
    client: &HttpClient,
    config: &GreatBritainConfig,
) -> Result<Reading, String> {
    #[derive(Deserialize)]
    struct List<T> {
        data: Vec<T>,
    }

    #[derive(Deserialize)]
    struct Period {
        from: String,
        intensity: Intensity,
    }

    #[derive(Deserialize)]
    struct Intensity {
        forecast: Option<f64>,
        actual: Option<f64>,
    }

    let path = match config.region {
        Some(region) => format!("/regional/regionid/{region}"),
        None => "/intensity".to_owned(),
    };
    let body = client.get(&config.url, &path, None).await?;
    let periods: Vec<Period> = match config.region {
        Some(_) => {
            let regions = decode::<List<List<Period>>>(&body)?.data;
            regions.into_iter().flat_map(|it| it.data).collect()
        }
        None => decode::<List<Period>>(&body)?.data,
    };
    let Period { from, intensity } = periods.first().ok_or("the answer lists no period")?;
    reading(intensity.actual.or(intensity.forecast), from)
}

/// The parser's own message is dropped, because it quotes the answer.
fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    serde_json::from_slice(body)
        .map_err(|_| "the answer is not the JSON of this API: check url".to_owned())
}

fn reading(value: Option<f64>, time: &str) -> Result<Reading, String> {
    Ok(Reading {
        value: value.ok_or("the answer has no value")?,
        at_ms: parse_time(time).ok_or("the answer has no valid time")?,
    })
}
