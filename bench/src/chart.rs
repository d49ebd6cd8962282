//! SVG drawing helpers for all plots: colours, panel layout, bar charts and line charts.

use std::path::Path;

use anyhow::Result;
use felix_uring_cli::CommandError;
use plotters::coord::Shift;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::meter::Spread;
use crate::report::{count, micros};

pub(crate) type Panel<'a> = DrawingArea<SVGBackend<'a>, Shift>;

const WIDTH: u32 = 960;
const TEXT: (&str, u32) = ("sans-serif", 15);
const CAPTION: (&str, u32) = ("sans-serif", 17);

/// Colours that colour-blind readers can tell apart.
fn color(index: usize) -> RGBColor {
    const COLORS: [u32; 8] = [
        0x0072b2, 0xd55e00, 0x009e73, 0xcc79a7, 0x56b4e9, 0xe69f00, 0x000000, 0x999999,
    ];
    let [_, red, green, blue] = COLORS[index % COLORS.len()].to_be_bytes();
    RGBColor(red, green, blue)
}

/// A measured rate to three significant digits, which is more than two runs agree on.
pub(crate) fn rate(value: f64) -> String {
    let step = 10f64.powf(value.max(100.0).log10().floor() - 2.0);
    count((value / step).round() * step)
}

/// Splits a titled figure into a grid of panels, calls `draw` to fill them, and returns the SVG text.
pub(crate) fn figure(
    title: &str,
    rows: usize,
    columns: usize,
    row_height: u32,
    draw: impl FnOnce(&[Panel]) -> Result<()>,
) -> Result<String> {
    let mut svg = String::new();
    {
        let root = SVGBackend::with_string(&mut svg, (WIDTH, 40 + row_height * rows as u32))
            .into_drawing_area();
        root.fill(&WHITE)?;
        draw(
            &root
                .margin(8, 0, 0, 0)
                .titled(title, ("sans-serif", 19))?
                .split_evenly((rows, columns)),
        )?;
        root.present()?;
    }
    Ok(svg)
}

pub(crate) fn save(path: &Path, svg: Result<String>) -> Result<(), CommandError> {
    svg.and_then(|svg| Ok(std::fs::write(path, svg)?))
        .map_err(|error| CommandError::failed(format!("{}: {error}", path.display())))
}

/// Draws a horizontal bar for each `(label, value, stands_out)`: the median, with a line from minimum to maximum. A bar
/// is coloured if `stands_out` is true, and grey otherwise.
pub(crate) fn bars(panel: &Panel, caption: &str, bars: &[(&str, Spread, bool)]) -> Result<()> {
    let end = bars
        .iter()
        .map(|(_, value, _)| value.max)
        .fold(1.0, f64::max);
    let chart = ChartBuilder::on(panel)
        .caption(caption, CAPTION)
        .margin(10)
        .margin_left(150)
        .margin_right(80)
        .build_cartesian_2d(0.0..end, 0.0..bars.len() as f64)?;
    let area = chart.plotting_area();
    let text = |side| TextStyle::from(TEXT).pos(Pos::new(side, VPos::Center));
    for (index, (name, value, stands_out)) in bars.iter().enumerate() {
        let y = (bars.len() - index) as f64 - 0.5;
        area.draw(&Rectangle::new(
            [(0.0, y + 0.36), (value.median, y - 0.36)],
            color(if *stands_out { 0 } else { 7 }).filled(),
        ))?;
        area.draw(&PathElement::new([(value.min, y), (value.max, y)], BLACK))?;
        area.draw(
            &(EmptyElement::at((0.0, y)) + Text::new(name.to_string(), (-6, 0), text(HPos::Right))),
        )?;
        area.draw(
            &(EmptyElement::at((value.max, y))
                + Text::new(rate(value.median), (6, 0), text(HPos::Left))),
        )?;
    }
    Ok(())
}

pub(crate) struct Line {
    /// A line without a name is left out of the legend.
    pub name: String,
    pub points: Vec<(f64, f64)>,
    /// A point to circle.
    pub marked: Option<(f64, f64)>,
}

/// Lines over a horizontal axis that starts at zero.
pub(crate) struct Lines<'a> {
    pub caption: &'a str,
    pub x_label: fn(f64) -> String,
    pub x_ticks: usize,
    pub lines: Vec<Line>,
}

impl Lines<'_> {
    fn points(&self) -> impl Iterator<Item = &(f64, f64)> {
        self.lines.iter().flat_map(|line| &line.points)
    }

    fn top(&self) -> f64 {
        self.points().map(|point| point.1).fold(1.0, f64::max)
    }

    pub(crate) fn draw_rates(&self, panel: &Panel) -> Result<()> {
        self.draw(panel, 0.0..self.top() * 1.1, count)
    }

    /// Draws latencies in microseconds, on a logarithmic axis that begins and ends at powers of ten.
    pub(crate) fn draw_latencies(&self, panel: &Panel) -> Result<()> {
        let bottom = self
            .points()
            .map(|point| point.1)
            .fold(self.top(), f64::min)
            .max(1.0);
        let decade = |us: f64| 10f64.powf(us.log10().floor());
        self.draw(
            panel,
            (decade(bottom)..decade(self.top()) * 10.01).log_scale(),
            |us| micros(us).replace(".00", ""),
        )
    }

    fn draw<Y>(&self, panel: &Panel, y: Y, y_label: fn(f64) -> String) -> Result<()>
    where
        Y: AsRangedCoord<Value = f64>,
        Y::CoordDescType: ValueFormatter<f64>,
    {
        let right = self.points().map(|point| point.0).fold(1.0, f64::max) * 1.02;
        let (plot, legend) = panel.split_horizontally(WIDTH - 200);
        let mut chart = ChartBuilder::on(&plot)
            .caption(self.caption, CAPTION)
            .margin(10)
            .x_label_area_size(24)
            .y_label_area_size(76)
            .build_cartesian_2d(0.0..right, y)?;
        chart
            .configure_mesh()
            .label_style(TEXT)
            .light_line_style(BLACK.mix(0.04))
            .x_max_light_lines(0)
            .x_labels(self.x_ticks)
            .y_labels(7)
            .x_label_formatter(&|x| (self.x_label)(*x))
            .y_label_formatter(&|y| y_label(*y))
            .draw()?;
        for (index, line) in self.lines.iter().enumerate() {
            let (stroke, row) = (color(index).stroke_width(2), 44 + 18 * index as i32);
            let dots = if line.points.len() <= 20 { 2 } else { 0 };
            chart.draw_series(
                LineSeries::new(line.points.iter().copied(), stroke).point_size(dots),
            )?;
            chart.draw_series(line.marked.map(|point| Circle::new(point, 8, stroke)))?;
            if !line.name.is_empty() {
                legend.draw(&PathElement::new([(0, row), (16, row)], stroke))?;
                legend.draw(&Text::new(line.name.as_str(), (22, row - 5), TEXT))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_rate_has_three_significant_digits() {
        let rates = [0.0, 87.4, 1234.0, 999_501.0, 1_874_321.0].map(super::rate);
        assert_eq!(rates, ["0", "87", "1,230", "1,000,000", "1,870,000"]);
    }
}
