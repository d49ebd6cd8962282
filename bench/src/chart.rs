//! SVG drawing helpers for all plots: colours, panel layout, bar charts and line charts.

use std::path::Path;

use anyhow::Result;
use felix_uring_protocol::exit::CommandError;
use plotters::coord::Shift;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::meter::Spread;
use crate::units::{count, micros};

pub(crate) type Panel<'a> = DrawingArea<SVGBackend<'a>, Shift>;

const WIDTH: u32 = 960;
const LEGEND_WIDTH: u32 = 200;
const TEXT: Font = ("sans-serif", 15);
const CAPTION: Font = ("sans-serif", 17);
const TITLE: Font = ("sans-serif", 19);
/// plotters writes this multiple of a font's size as the SVG's `font-size`.
const PIXELS_PER_SIZE: f64 = 1.0 / 1.24;
/// What text leaves free at each edge.
const PADDING: u32 = 8;

/// A family and a size, which is also about the height of a line.
type Font = (&'static str, u32);

/// The viewer chooses the font, so this is the width in DejaVu Sans or Verdana, the widest common ones, rounded up.
fn text_width(text: &str, (_, size): Font) -> f64 {
    let em = |letter| match letter {
        ' ' | ',' | '.' | 'i' | 'j' | 'l' => 0.37,
        ':' | ';' | '(' | ')' | '-' | '/' | 'f' | 'r' | 't' => 0.46,
        'm' | 'w' | 'M' | 'W' => 1.0,
        'a'..='z' | '0'..='9' => 0.64,
        'A'..='Z' => 0.8,
        _ => 1.1,
    };
    text.chars().map(em).sum::<f64>() * f64::from(size) * PIXELS_PER_SIZE
}

/// Breaks `text` into lines of at most `width` pixels: between words, or within a word that is longer than a line.
fn wrap(text: &str, font: Font, width: u32) -> Vec<&str> {
    let mut lines = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let ends = rest
            .char_indices()
            .map(|(at, letter)| at + letter.len_utf8());
        let fitting = ends.take_while(|end| text_width(&rest[..*end], font) <= f64::from(width));
        let mut end = fitting.last().unwrap_or(rest.len());
        if end < rest.len() {
            end = rest[..end].rfind(' ').unwrap_or(end);
        }
        lines.push(&rest[..end]);
        rest = rest[end..].trim_start();
    }
    lines
}

/// Writes `text` above `panel`, in as many lines as it needs, and returns the rest of the panel.
fn titled<'a>(panel: &Panel<'a>, text: &str, font: Font) -> Result<Panel<'a>> {
    let width = panel.dim_in_pixel().0;
    let style = TextStyle::from(font).pos(Pos::new(HPos::Center, VPos::Top));
    let mut top = PADDING;
    for line in wrap(text, font, width - 2 * PADDING) {
        panel.draw_text(line, &style, (width as i32 / 2, top as i32))?;
        top += font.1;
    }
    Ok(panel.margin(top, 0, 0, 0))
}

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

/// Splits a figure into a grid of panels, calls `draw` to fill them, and returns the SVG text. `notes` stand below the
/// title, and say which brokers were measured.
pub(crate) fn figure(
    title: &str,
    notes: &[String],
    rows: usize,
    columns: usize,
    row_height: u32,
    draw: impl FnOnce(&[Panel]) -> Result<()>,
) -> Result<String> {
    let notes = notes.iter().map(|note| (note.as_str(), TEXT));
    let headings = Vec::from_iter(std::iter::once((title, TITLE)).chain(notes));
    let mut height = row_height * rows as u32;
    for &(text, font) in &headings {
        height += PADDING + font.1 * wrap(text, font, WIDTH - 2 * PADDING).len() as u32;
    }
    let mut svg = String::new();
    {
        let root = SVGBackend::with_string(&mut svg, (WIDTH, height)).into_drawing_area();
        root.fill(&WHITE)?;
        let mut rest = root.clone();
        for (text, font) in headings {
            rest = titled(&rest, text, font)?;
        }
        draw(&rest.split_evenly((rows, columns)))?;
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
    let panel = titled(panel, caption, CAPTION)?;
    let chart = ChartBuilder::on(&panel)
        .margin(10)
        .margin_left(160)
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
        let (plot, legend) = panel.split_horizontally(WIDTH - LEGEND_WIDTH);
        let plot = titled(&plot, self.caption, CAPTION)?;
        let mut chart = ChartBuilder::on(&plot)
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
        let mut row = 40;
        for (index, line) in self.lines.iter().enumerate() {
            let stroke = color(index).stroke_width(2);
            let dots = if line.points.len() <= 20 { 2 } else { 0 };
            chart.draw_series(
                LineSeries::new(line.points.iter().copied(), stroke).point_size(dots),
            )?;
            chart.draw_series(line.marked.map(|point| Circle::new(point, 8, stroke)))?;
            if !line.name.is_empty() {
                legend.draw(&PathElement::new([(0, row), (16, row)], stroke))?;
            }
            for text in wrap(&line.name, TEXT, LEGEND_WIDTH - 22 - PADDING) {
                legend.draw(&Text::new(text, (22, row - 5), TEXT))?;
                row += 16;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_titles_captions_and_legends_are_wrapped_and_lose_no_letter() {
        let long = format!("{} {}", "WW ".repeat(40), "W".repeat(90));
        let line = Line {
            name: long.clone(),
            points: Vec::new(),
            marked: None,
        };
        let lines = Lines {
            caption: &long,
            x_label: count,
            x_ticks: 2,
            lines: vec![line],
        };
        let notes = [long.clone()];
        let svg = figure(&long, &notes, 1, 1, 400, |panels| {
            lines.draw_rates(&panels[0])
        })
        .unwrap();
        assert_eq!(svg.matches('W').count(), 4 * 170);
        // A W is at least 12 pixels wide in the smallest font.
        let longest = svg.lines().map(|line| line.matches('W').count()).max();
        assert!(12 * longest.unwrap() < WIDTH as usize);
        assert_eq!(
            wrap("cores 16, queue depth 512", TEXT, 120),
            ["cores 16, queue", "depth 512"]
        );
    }

    #[test]
    fn a_rate_has_three_significant_digits() {
        let rates = [0.0, 87.4, 1234.0, 999_501.0, 1_874_321.0].map(super::rate);
        assert_eq!(rates, ["0", "87", "1,230", "1,000,000", "1,870,000"]);
    }
}
