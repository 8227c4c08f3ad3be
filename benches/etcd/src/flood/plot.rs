//! Plots the rate and the p99 of a flood over its number of callers.

use std::path::Path;

use plotters::{coord::Shift, prelude::*};

use super::{Point, WORKLOADS};
use crate::error::Error;

const COLORS: [RGBColor; 2] = [RGBColor(0, 114, 178), RGBColor(213, 94, 0)];
const FONT: (&str, u32) = ("sans-serif", 16);

pub(super) fn draw(points: &[Point], path: &Path) -> Result<(), Error> {
    let root = SVGBackend::new(path, (1_080, 340)).into_drawing_area();
    root.fill(&WHITE)?;
    let milliseconds = |micros: u64| micros as f64 / 1_000.0;
    let areas = root.split_evenly((1, 3));
    draw_chart(&areas[0], "calls per second", points, |point| point.per_second)?;
    draw_chart(&areas[1], "p99 of the calls, ms", points, |point| {
        milliseconds(point.p99_us)
    })?;
    draw_chart(&areas[2], "p99 of renewals meanwhile, ms", points, |point| {
        milliseconds(point.renewals.p99_us())
    })?;
    Ok(root.present()?)
}

fn draw_chart(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    title: &str,
    points: &[Point],
    value: impl Fn(&Point) -> f64,
) -> Result<(), Error> {
    let callers = || points.iter().map(|point| point.callers);
    let callers = callers().min().unwrap_or(1)..callers().max().unwrap_or(1);
    let top = 1.1 * points.iter().map(&value).fold(0.0, f64::max);
    let mut chart = ChartBuilder::on(area)
        .caption(title, ("sans-serif", 19))
        .margin(18)
        .x_label_area_size(40)
        .y_label_area_size(45)
        .build_cartesian_2d(callers.log_scale().base(2.0), 0.0..top)?;
    chart
        .configure_mesh()
        .max_light_lines(0)
        .label_style(FONT)
        .x_desc("callers")
        .y_labels(6)
        .y_label_formatter(&|value| format!("{value:.0}"))
        .draw()?;
    for (workload, color) in WORKLOADS.into_iter().zip(COLORS) {
        let line = points.iter().filter(|point| point.workload == workload);
        let line = line.map(|point| (point.callers, value(point)));
        chart
            .draw_series(LineSeries::new(line, color.filled().stroke_width(2)).point_size(3))?
            .label(workload)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], color.stroke_width(2)));
    }
    let mut legend = chart.configure_series_labels();
    Ok(legend
        .position(SeriesLabelPosition::LowerRight)
        .label_font(FONT)
        .draw()?)
}
