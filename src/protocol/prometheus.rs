//! Writes metrics in the text format of Prometheus, version 0.0.4.

use std::fmt::{Display, Write};

crate::named_enum! {
    /// How a scraper must read the samples of a metric.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum MetricType {
        Counter = "counter",
        Gauge = "gauge",
        Histogram = "histogram",
    }
    /// The word in the metric's `TYPE` line.
    pub const fn word;
}

/// The labels of a sample, in the order in which they were added.
#[derive(Debug, Clone, Default)]
pub struct Labels(String);

impl Labels {
    pub fn of(name: &str, value: impl Display) -> Self {
        Self::default().and(name, value)
    }

    pub fn and(mut self, name: &str, value: impl Display) -> Self {
        self.push(name, &value.to_string());
        self
    }

    /// The bytes that these labels add to each of their samples.
    pub fn text_bytes(&self) -> usize {
        self.0.len()
    }

    fn push(&mut self, name: &str, value: &str) {
        let text = &mut self.0;
        if !text.is_empty() {
            text.push(',');
        }
        text.push_str(name);
        text.push_str("=\"");
        for character in value.chars() {
            match character {
                '\\' => text.push_str(r"\\"),
                '"' => text.push_str(r#"\""#),
                '\n' => text.push_str(r"\n"),
                other => text.push(other),
            }
        }
        text.push('"');
    }
}

/// The answer to one scrape.
#[derive(Debug, Default)]
pub struct Scrape(String);

impl Scrape {
    /// Begins a metric. The format wants its samples together, so the result borrows the scrape until the last one.
    pub fn metric<'a>(&'a mut self, name: &'a str, kind: MetricType, help: &str) -> Metric<'a> {
        // Writing to a String cannot fail.
        let _ = writeln!(self.0, "# HELP {name} {help}");
        let _ = writeln!(self.0, "# TYPE {name} {}", kind.word());
        Metric {
            text: &mut self.0,
            name,
        }
    }

    /// Adds a gauge that has one sample and no labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.metric(name, MetricType::Gauge, help).value(value);
    }

    pub fn into_text(self) -> String {
        self.0
    }
}

/// Takes the samples of one metric.
#[derive(Debug)]
pub struct Metric<'a> {
    text: &'a mut String,
    name: &'a str,
}

impl Metric<'_> {
    /// Adds the one sample of a metric without labels.
    pub fn value(mut self, value: impl Display) {
        self.write("", &Labels::default(), &value);
    }

    pub fn sample(&mut self, labels: &Labels, value: impl Display) {
        self.write("", labels, &value);
    }

    /// Adds the samples of a histogram. `counts` has one entry for each of the upper `bounds`, and a last one for the
    /// observations above them all.
    pub fn histogram(mut self, bounds: &[f64], counts: &[u64], sum: f64) {
        let mut below = 0;
        for (bound, count) in bounds.iter().zip(counts) {
            below += count;
            self.write("_bucket", &Labels::of("le", bound), &below);
        }
        let all: u64 = counts.iter().sum();
        self.write("_bucket", &Labels::of("le", "+Inf"), &all);
        self.write("_sum", &Labels::default(), &sum);
        self.write("_count", &Labels::default(), &all);
    }

    fn write(&mut self, suffix: &str, labels: &Labels, value: &dyn Display) {
        let name = self.name;
        // Writing to a String cannot fail.
        let _ = match labels.0.as_str() {
            "" => writeln!(self.text, "{name}{suffix} {value}"),
            labels => writeln!(self.text, "{name}{suffix}{{{labels}}} {value}"),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_cannot_end_its_value_or_its_line() {
        let mut scrape = Scrape::default();
        let labels = Labels::of("core", 0).and("name", "a\"b\\c\nd");
        let mut metric = scrape.metric("a_total", MetricType::Counter, "Things.");
        metric.sample(&labels, 7);
        scrape.gauge("b", "A share.", 0.5);
        let expected = r#"# HELP a_total Things.
# TYPE a_total counter
a_total{core="0",name="a\"b\\c\nd"} 7
# HELP b A share.
# TYPE b gauge
b 0.5
"#;
        assert_eq!(scrape.into_text(), expected);
    }

    #[test]
    fn the_buckets_of_a_histogram_are_cumulative() {
        let mut scrape = Scrape::default();
        let metric = scrape.metric("a", MetricType::Histogram, "Times.");
        metric.histogram(&[0.5, 1.0], &[1, 2, 4], 9.5);
        let expected = r#"# HELP a Times.
# TYPE a histogram
a_bucket{le="0.5"} 1
a_bucket{le="1"} 3
a_bucket{le="+Inf"} 7
a_sum 9.5
a_count 7
"#;
        assert_eq!(scrape.into_text(), expected);
    }
}
