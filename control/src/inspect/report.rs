//! `weft report`: cost, energy and carbon over a period.

use std::time::Duration;

use anyhow::Context;
use clap::{Args, ValueEnum};
use control_api::http;
use time::{Date, Month};

use crate::{
    client::{ApiRequest, Leads},
    daemon::duration,
    show, terminal,
    user::Format,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ReportFormat {
    /// Human-readable text.
    Table,
    /// One line for each row, with all digits.
    Csv,
    /// The API's JSON response.
    Json,
    /// The API's response as YAML.
    Yaml,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Grouping {
    Application,
    Namespace,
    Cluster,
}

#[derive(Debug, Args)]
pub(crate) struct Report {
    /// The rows; by default applications.
    #[arg(long, value_enum)]
    by: Option<Grouping>,
    /// The length of the period, as in 12h or 30d; by default 24h.
    #[arg(long, value_name = "TIME", value_parser = duration, conflicts_with = "from")]
    last: Option<Duration>,
    /// The start of the period, in UTC: 2026-03-01 or 2026-03-01T08:00.
    #[arg(long, value_name = "DATE", value_parser = unix_ms)]
    from: Option<u64>,
    /// The end of the period, in UTC; a date alone means 00:00. By default now.
    #[arg(long, value_name = "DATE", value_parser = unix_ms)]
    to: Option<u64>,
    #[command(flatten)]
    leads: Leads,
    /// The output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: ReportFormat,
}

impl Report {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let report: http::Report = self.leads.ask(&ApiRequest::get(&self.path()?))?;
        match self.output {
            ReportFormat::Table => Format::Table.write(&report, show::report),
            ReportFormat::Json => Format::Json.write(&report, show::report),
            ReportFormat::Yaml => Format::Yaml.write(&report, show::report),
            ReportFormat::Csv => {
                if let Some(gaps) = show::report_gaps(&report) {
                    eprintln!("warning: {gaps}");
                }
                terminal::write(&show::report_csv(&report)).map(drop)
            }
        }
    }

    fn path(&self) -> anyhow::Result<String> {
        if let (Some(from), Some(to)) = (self.from, self.to) {
            anyhow::ensure!(
                from < to,
                "--from {} is not before --to {}: name a later end; a date alone means 00:00 UTC",
                weft_explain::show::units::moment(from),
                weft_explain::show::units::moment(to)
            );
        }
        let last = self
            .last
            .map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX));
        let fields = [
            ("from_ms", self.from),
            ("to_ms", self.to),
            ("last_ms", last),
        ];
        let fields = fields
            .iter()
            .filter_map(|(name, ms)| Some(format!("{name}={}", (*ms)?)));
        let by = self.by.and_then(|it| it.to_possible_value());
        let by = by.map(|it| format!("by={}", it.get_name()));
        let query = fields.chain(by).collect::<Vec<_>>().join("&");
        Ok(format!("/v1/report?{query}"))
    }
}

/// Reads a date, with or without a time of day, in UTC.
fn unix_ms(text: &str) -> anyhow::Result<u64> {
    let read = || {
        let text = text.strip_suffix('Z').unwrap_or(text);
        let (date, clock) = text.split_once(['T', ' ']).unwrap_or((text, "00:00"));
        let (year, rest) = date.split_once('-')?;
        let (month, day) = rest.split_once('-')?;
        let month = Month::try_from(month.parse::<u8>().ok()?).ok()?;
        let date = Date::from_calendar_date(year.parse().ok()?, month, day.parse().ok()?).ok()?;
        let (hour, rest) = clock.split_once(':')?;
        let (minute, second) = rest.split_once(':').unwrap_or((rest, "00"));
        let at = date.with_hms(
            hour.parse().ok()?,
            minute.parse().ok()?,
            second.parse().ok()?,
        );
        u64::try_from(at.ok()?.assume_utc().unix_timestamp()).ok()
    };
    let seconds = read().context(
        "the value is not a date since 1970 in UTC: write it as 2026-03-01 or 2026-03-01T08:00",
    )?;
    Ok(seconds * 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_is_read_in_utc_and_an_offset_is_refused() {
        assert_eq!(unix_ms("1970-01-02").unwrap(), 86_400_000);
        for text in [
            "2026-03-01T08:05",
            "2026-03-01T08:05:00Z",
            "2026-03-01 08:05:00",
        ] {
            assert_eq!(
                weft_explain::show::units::moment(unix_ms(text).unwrap()),
                "2026-03-01 08:05:00"
            );
        }
        for bad in [
            "",
            "7d",
            "2026-03",
            "2026-02-30",
            "1969-12-31",
            "01-03-2026",
            "2026-03-01T24:00",
            "2026-03-01T08:00+02:00",
            "2026-03-01T08:00:00-05:00",
        ] {
            assert!(unix_ms(bad).is_err(), "{bad:?}");
        }
    }
}
