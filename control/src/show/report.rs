//! Formats a report as a table and as CSV (RFC 4180, with line feeds).

use control_api::http::{Consumption, Period, Report};
use control_model::text::{listed, printable};

use super::{
    table::table,
    units::{exact, moment, signed},
};

/// The decimal places between the API's units and EUR, kWh and kg.
const PLACES: u32 = 6;
const CSV_HEADER: &str = "application,from,to,cost_eur,energy_kwh,carbon_kg,\
    staying_put_cost_eur,staying_put_energy_kwh,staying_put_carbon_kg\n";
const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];

fn amounts(it: &Consumption) -> [u64; 3] {
    [it.cost_ueur, it.energy_mwh, it.carbon_mg]
}

fn period(it: &Period) -> String {
    format!("{} to {}", moment(it.from_ms), moment(it.to_ms))
}

/// Formats the output of `weft report`.
pub(crate) fn report(report: &Report) -> String {
    let mut lines = vec![format!("{} UTC", period(&report.period))];
    if report.applications.is_empty() {
        lines.push("nothing was recorded in this period".to_owned());
    } else {
        let row = |name: &str, actual: &Consumption, staying_put: &Consumption| -> Vec<String> {
            let pairs = amounts(actual).into_iter().zip(amounts(staying_put));
            let figures = pairs.flat_map(|(actual, staying_put)| [actual, staying_put]);
            let cells = figures.map(|it| exact(it.saturating_add(50) / 100, PLACES - 2));
            [name.to_owned()].into_iter().chain(cells).collect()
        };
        let rows = report.applications.iter();
        let rows = rows.map(|it| row(&it.name, &it.actual, &it.staying_put));
        let total = row("total", &report.actual, &report.staying_put);
        let put = "STAYING PUT";
        let header = ["APPLICATION", "EUR", put, "kWh", put, "kgCO2e", put];
        lines.push(table(&header, rows.chain([total])));
        let (actual, staying_put) = (amounts(&report.actual), amounts(&report.staying_put));
        let [cost, energy, carbon] =
            [0, 1, 2].map(|n| signed(i128::from(actual[n]) - i128::from(staying_put[n]), PLACES));
        lines.push(format!(
            "Compared with never moving: {cost} EUR, {energy} kWh, {carbon} kgCO2e."
        ));
    }
    lines.extend(report_gaps(report));
    lines.join("\n")
}

/// Names the parts of the period that the sums lack.
pub(crate) fn report_gaps(report: &Report) -> Option<String> {
    let gaps: Vec<_> = report.gaps.iter().map(period).collect();
    let text = listed(gaps.iter().map(String::as_str));
    (!gaps.is_empty())
        .then(|| format!("the totals are incomplete: the leads have no data for {text}"))
}

/// One line for each application and none for the total, so that a column can be summed.
pub(crate) fn report_csv(report: &Report) -> String {
    let (from, to) = (moment(report.period.from_ms), moment(report.period.to_ms));
    let mut text = CSV_HEADER.to_owned();
    for it in &report.applications {
        let figures = [amounts(&it.actual), amounts(&it.staying_put)].concat();
        let figures: Vec<_> = figures.into_iter().map(|it| exact(it, PLACES)).collect();
        text += &format!(
            "{},{from},{to},{}\n",
            text_cell(&it.name),
            figures.join(",")
        );
    }
    text
}

/// A quoted cell. Spreadsheets ignore the quotes, so an apostrophe precedes a name that would pass for a date
/// (`3/14`, `mar/1`) or a formula.
fn text_cell(name: &str) -> String {
    let is_date_part = |word: &str| {
        word.bytes().all(|it| it.is_ascii_digit())
            || (word.len() >= 3 && MONTHS.iter().any(|month| month.starts_with(word)))
    };
    let is_text = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && !name.split(['/', '-']).all(is_date_part);
    let guard = if is_text { "" } else { "'" };
    format!("\"{guard}{}\"", printable(name).replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use control_api::http::Account;

    use super::*;

    fn day() -> Report {
        let used = |cost_ueur, energy_mwh, carbon_mg| Consumption {
            cost_ueur,
            energy_mwh,
            carbon_mg,
        };
        let (actual, staying_put) = (
            used(1_234_567, 60_000, 8_520),
            used(1_000_000, 60_000, 10_620),
        );
        let until = |to_ms| Period { from_ms: 0, to_ms };
        Report {
            total: None,
            series: None,
            period: until(86_400_000),
            gaps: vec![until(3_600_000)],
            applications: vec![Account {
                name: "shop/one".to_owned(),
                actual,
                staying_put,
            }],
            actual,
            staying_put,
        }
    }

    #[test]
    fn a_report_shows_losses_as_well_as_savings_and_names_its_gaps() {
        let text = report(&day());
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[0], "1970-01-01 00:00:00 to 1970-01-02 00:00:00 UTC");
        let row: Vec<_> = lines[2].split_whitespace().collect();
        assert_eq!(
            row,
            [
                "shop/one", "1.2346", "1.0000", "0.0600", "0.0600", "0.0085", "0.0106"
            ]
        );
        assert_eq!(
            lines[4],
            "Compared with never moving: +0.235 EUR, 0 kWh, -0.0021 kgCO2e."
        );
        assert!(
            lines[5].ends_with("for 1970-01-01 00:00:00 to 1970-01-01 01:00:00"),
            "{text}"
        );
    }

    #[test]
    fn csv_has_every_digit_and_a_heading_for_each_column() {
        let text = report_csv(&day());
        let (header, row) = text.split_once('\n').unwrap();
        assert_eq!(
            row,
            "\"shop/one\",1970-01-01 00:00:00,1970-01-02 00:00:00,1.234567,0.060000,0.008520,1.000000,0.060000,0.010620\n"
        );
        assert_eq!(header.split(',').count(), row.split(',').count());
    }

    #[test]
    fn a_name_stays_text_in_a_spreadsheet() {
        for (name, cell) in [
            ("shop/1", r#""shop/1""#),
            ("market/2", r#""market/2""#),
            ("3/14", r#""'3/14""#),
            ("sept/1-24", r#""'sept/1-24""#),
            ("=1+1", r#""'=1+1""#),
            ("a\",\nb", r#""a"",\nb""#),
        ] {
            assert_eq!(text_cell(name), cell);
        }
    }
}
