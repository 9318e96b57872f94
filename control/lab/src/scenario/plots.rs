//! The report's plots, as SVG. All share one time axis, on which the events are marked by their numbers.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
};

use plotters::{
    coord::types::RangedCoordf64,
    prelude::*,
    style::text_anchor::{HPos, Pos, VPos},
};

use super::recording::{Footprint, Instance, Recording, State, Statistics, short};

const WIDTH: u32 = 1040;
const LABEL_WIDTH: u32 = 120;
const ROW_HEIGHT: u32 = 34;
/// The mean width of a label's character, pixels.
const CHARACTER_WIDTH: f64 = 6.8;
/// Longer runs get wider buckets than one second.
const MAX_BUCKETS: f64 = 400.0;
const INK: RGBColor = RGBColor(71, 85, 105);
const GRID: RGBColor = RGBColor(232, 236, 241);
const ALARM: RGBColor = RGBColor(220, 38, 38);
/// White text is legible on each.
const PALETTE: [RGBColor; 9] = [
    RGBColor(37, 99, 235),
    RGBColor(4, 120, 87),
    RGBColor(180, 83, 9),
    RGBColor(124, 58, 237),
    RGBColor(14, 116, 144),
    RGBColor(162, 28, 175),
    RGBColor(30, 58, 138),
    RGBColor(77, 124, 15),
    RGBColor(87, 83, 78),
];

type Drawn<T> = Result<T, DrawingAreaErrorKind<io::Error>>;
type Chart<'a, 'b> = ChartContext<'a, SVGBackend<'b>, Cartesian2d<RangedCoordf64, RangedCoordf64>>;

pub(super) struct Plot {
    pub(super) title: &'static str,
    pub(super) legend: Vec<(String, RGBAColor)>,
    pub(super) svg: String,
}

struct Line {
    name: String,
    colour: RGBAColor,
    /// A missing value breaks the line.
    points: Vec<(f64, Option<f64>)>,
}

fn colour(index: usize) -> RGBAColor {
    PALETTE[index % PALETTE.len()].to_rgba()
}

fn label(colour: &RGBColor, anchor: HPos) -> TextStyle<'static> {
    ("sans-serif", 15)
        .into_font()
        .color(colour)
        .pos(Pos::new(anchor, VPos::Center))
}

pub(super) fn all(recording: &Recording) -> Drawn<Vec<Plot>> {
    if recording.end_s <= 0.0 {
        return Ok(Vec::new());
    }
    let width_s = (recording.end_s / MAX_BUCKETS).ceil();
    let count = (recording.end_s / width_s).round().max(1.0) as u32;
    let requests = |name: String, colour, load, value: &dyn Fn(Statistics, f64) -> Option<f64>| {
        let point = |index: u32| {
            let start = f64::from(index) * width_s;
            let end = if index + 1 == count {
                recording.end_s
            } else {
                start + width_s
            };
            let sent = recording.sent(&(start..end), load);
            (
                start.midpoint(end),
                value(Statistics::of(&sent), end - start),
            )
        };
        Line {
            name,
            colour,
            points: (0..count).map(point).collect(),
        }
    };
    let footprint = |colour, value: fn(&Footprint) -> f64| {
        let samples = recording.footprints.iter();
        let ends = samples
            .clone()
            .skip(1)
            .map(|it| it.time_s)
            .chain([recording.end_s]);
        let steps = samples
            .zip(ends)
            .flat_map(|(it, end_s)| [it.time_s, end_s].map(|x| (x, Some(value(it)))));
        vec![Line {
            name: "all applications".to_owned(),
            colour,
            points: steps.collect(),
        }]
    };
    let loads: BTreeSet<_> = recording
        .requests
        .iter()
        .map(|it| it.load.as_str())
        .collect();
    let (mut latency, mut rates) = (Vec::new(), Vec::new());
    for (index, load) in loads.into_iter().enumerate() {
        let (own, only) = (colour(index), Some(load));
        latency.push(requests(
            format!("{load}, p99"),
            own.mix(0.3),
            only,
            &|it, _| it.p99_ms,
        ));
        latency.push(requests(format!("{load}, median"), own, only, &|it, _| {
            it.p50_ms
        }));
        rates.push(requests(
            format!("{load}, sent"),
            own.mix(0.5),
            only,
            &|it, seconds| Some(it.requests as f64 / seconds),
        ));
    }
    rates.push(requests(
        "failed".to_owned(),
        ALARM.to_rgba(),
        None,
        &|it, seconds| Some(it.failed as f64 / seconds),
    ));
    Ok(vec![
        placement(recording)?,
        lines(recording, "Latency", Scale::Logarithmic("ms"), latency)?,
        lines(recording, "Requests and errors", Scale::Linear("/s"), rates)?,
        lines(
            recording,
            "Cost",
            Scale::Linear("EUR/h"),
            footprint(colour(2), |it| it.eur_h),
        )?,
        lines(
            recording,
            "Carbon",
            Scale::Linear("gCO2e/h"),
            footprint(colour(1), |it| it.carbon_g_h),
        )?,
    ])
}

/// The vertical axis, in the coordinates of its scale.
struct Axis {
    pixels: u32,
    min: f64,
    max: f64,
    scale: Scale,
}

/// A scale with its unit.
#[derive(Clone, Copy)]
enum Scale {
    Rows,
    Linear(&'static str),
    Logarithmic(&'static str),
}

impl Scale {
    fn coordinate(self, value: f64) -> f64 {
        match self {
            Self::Logarithmic(_) => value.max(1e-3).log10(),
            _ => value,
        }
    }

    fn tick(self, coordinate: f64) -> String {
        let rounded = (coordinate * 1e6).round() / 1e6;
        match self {
            Self::Linear(unit) => format!("{rounded} {unit}"),
            Self::Logarithmic(unit) if rounded.fract() == 0.0 => {
                Self::Linear(unit).tick(10_f64.powf(rounded))
            }
            _ => String::new(),
        }
    }
}

fn draw(
    recording: &Recording,
    axis: &Axis,
    content: impl FnOnce(&mut Chart<'_, '_>) -> Drawn<()>,
) -> Drawn<String> {
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, (WIDTH, axis.pixels + 54)).into_drawing_area();
        let mut chart = ChartBuilder::on(&area)
            .margin_top(26)
            .margin_right(20)
            .x_label_area_size(28)
            .y_label_area_size(LABEL_WIDTH)
            .build_cartesian_2d(0.0..recording.end_s, axis.min..axis.max)?;
        chart
            .configure_mesh()
            .disable_x_mesh()
            .max_light_lines(0)
            .bold_line_style(GRID)
            .axis_style(GRID)
            .label_style(("sans-serif", 15).into_font().color(&INK))
            .y_labels(if matches!(axis.scale, Scale::Rows) {
                0
            } else {
                6
            })
            .x_label_formatter(&|x| Scale::Linear("s").tick(*x))
            .y_label_formatter(&|y| axis.scale.tick(*y))
            .draw()?;
        for (index, phase) in recording.phases.iter().enumerate() {
            let x = phase.span.start;
            chart.draw_series([PathElement::new(
                [(x, axis.min), (x, axis.max)],
                INK.mix(0.45),
            )])?;
            let number = Text::new(
                (index + 1).to_string(),
                (0, -12),
                label(&WHITE, HPos::Center),
            );
            chart.draw_series([EmptyElement::at((x, axis.max))
                + Circle::new((0, -13), 10, INK.filled())
                + number])?;
        }
        content(&mut chart)?;
        area.present()?;
    }
    Ok(svg)
}

fn lines(
    recording: &Recording,
    title: &'static str,
    scale: Scale,
    lines: Vec<Line>,
) -> Drawn<Plot> {
    let values = lines.iter().flat_map(|it| &it.points).filter_map(|it| it.1);
    let values = values.filter(|it| *it > 0.0).map(|it| scale.coordinate(it));
    let [low, high] = [f64::min, f64::max].map(|pick| values.clone().reduce(pick).unwrap_or(1.0));
    let (min, max) = match scale {
        Scale::Logarithmic(_) => (low.floor(), high.floor() + 1.0),
        _ => (0.0, high * 1.1),
    };
    let axis = Axis {
        pixels: 140,
        min,
        max,
        scale,
    };
    let svg = draw(recording, &axis, |chart| {
        for line in &lines {
            for run in line.points.split(|it| it.1.is_none()) {
                let points: Vec<_> = run
                    .iter()
                    .filter_map(|(x, y)| Some((*x, scale.coordinate((*y)?))))
                    .collect();
                match points[..] {
                    [] => continue,
                    [point] => chart.draw_series([Circle::new(point, 2, line.colour.filled())])?,
                    _ => chart
                        .draw_series([PathElement::new(points, line.colour.stroke_width(2))])?,
                };
            }
        }
        Ok(())
    })?;
    let legend = lines.into_iter().map(|it| (it.name, it.colour)).collect();
    Ok(Plot { title, legend, svg })
}

/// The spans in which each instance kept its node and state.
pub(super) fn stays(recording: &Recording) -> BTreeMap<&Instance, Vec<Range<f64>>> {
    let mut stays = BTreeMap::<_, Vec<Range<f64>>>::new();
    let samples = recording.placements.iter();
    let ends = samples
        .clone()
        .skip(1)
        .map(|it| it.time_s)
        .chain([recording.end_s]);
    for (sample, end_s) in samples.zip(ends) {
        for instance in &sample.instances {
            let spans = stays.entry(instance).or_default();
            match spans.last_mut() {
                Some(last) if last.end >= sample.time_s => last.end = end_s,
                _ => spans.push(sample.time_s..end_s),
            }
        }
    }
    stays
}

/// One row per slot: a bar while an instance is ready, and a thin one below it while one is not.
fn placement(recording: &Recording) -> Drawn<Plot> {
    let stays = stays(recording);
    let slots: BTreeSet<_> = stays.keys().map(|it| it.slot.as_str()).collect();
    let clusters: BTreeSet<_> = stays.keys().map(|it| it.cluster.as_str()).collect();
    let colours: BTreeMap<_, _> = clusters.into_iter().zip((0..).map(colour)).collect();
    let rows: BTreeMap<_, _> = slots.into_iter().rev().zip((0..).map(f64::from)).collect();
    let count = rows.len().max(1) as u32;
    let axis = Axis {
        pixels: ROW_HEIGHT * count,
        min: 0.0,
        max: count.into(),
        scale: Scale::Rows,
    };
    let pixels_per_s = f64::from(WIDTH - LABEL_WIDTH) / recording.end_s;
    let svg = draw(recording, &axis, |chart| {
        chart.draw_series(rows.iter().map(|(slot, row)| {
            EmptyElement::at((0.0, row + 0.6))
                + Text::new(short(slot).to_owned(), (-8, 0), label(&INK, HPos::Right))
        }))?;
        for (instance, spans) in &stays {
            let (row, own) = (rows[&*instance.slot], colours[&*instance.cluster]);
            let (fill, low, high) = match instance.state {
                State::Ready => (own, 0.3, 0.92),
                State::Unready => (own.mix(0.45), 0.1, 0.26),
                State::Down => (ALARM.to_rgba(), 0.1, 0.26),
            };
            for span in spans {
                chart.draw_series([Rectangle::new(
                    [(span.start, row + high), (span.end, row + low)],
                    fill.filled(),
                )])?;
                let fits = (span.end - span.start) * pixels_per_s
                    > instance.node.len() as f64 * CHARACTER_WIDTH;
                if fits && instance.state == State::Ready {
                    let middle = (span.start.midpoint(span.end), row + 0.6);
                    chart.draw_series([Text::new(
                        instance.node.clone(),
                        middle,
                        label(&WHITE, HPos::Center),
                    )])?;
                }
            }
        }
        Ok(())
    })?;
    let others = [
        ("thin: starting or draining", INK.mix(0.45)),
        ("down", ALARM.to_rgba()),
    ];
    let legend = colours
        .into_iter()
        .chain(others)
        .map(|(name, it)| (name.to_owned(), it));
    Ok(Plot {
        title: "Place of each instance",
        legend: legend.collect(),
        svg,
    })
}
