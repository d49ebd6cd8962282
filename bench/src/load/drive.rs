//! Runs one load, prints its progress, and calls back at the start and end of the measured time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use crate::client::{LoadError, LoadReport, LoadSpec, Progress, run_load_on};
use crate::units::count;

/// How often the load's progress is polled. Kept long, because each wake-up takes CPU from the measurement.
const STEP: Duration = Duration::from_millis(20);
const REDRAW: Duration = Duration::from_millis(200);

/// One end of the measured time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Edge {
    /// The warm-up is over.
    Start,
    /// The measured time is over.
    End,
}

/// Runs a load to its end. `at_edge` is called on this thread at both ends of the measured time; `watch` is called
/// periodically, and an error from it stops the run.
pub(crate) fn drive(
    label: &str,
    spec: LoadSpec,
    at_edge: impl FnMut(Edge) -> anyhow::Result<()>,
    watch: impl FnMut() -> anyhow::Result<()>,
) -> Result<LoadReport, LoadError> {
    drive_on(label, spec, Vec::new(), Arc::default(), at_edge, watch)
}

/// Like [`drive`], but the load generator runs on `more_cpus` as well as on `spec.cpu`, and reports to `progress`.
pub(crate) fn drive_on(
    label: &str,
    spec: LoadSpec,
    more_cpus: Vec<usize>,
    progress: Arc<Progress>,
    mut at_edge: impl FnMut(Edge) -> anyhow::Result<()>,
    mut watch: impl FnMut() -> anyhow::Result<()>,
) -> Result<LoadReport, LoadError> {
    let stop = Arc::new(AtomicBool::new(false));
    let (warmup, duration) = (spec.warmup, spec.duration);
    let load = {
        let (progress, stop) = (Arc::clone(&progress), Arc::clone(&stop));
        std::thread::Builder::new()
            .name("load-control".into())
            .spawn(move || run_load_on(&spec, &more_cpus, &progress, &stop))
            .map_err(LoadError::setup)?
    };
    // The bar hides itself unless standard error is a terminal.
    let style = ProgressStyle::with_template("{prefix:14} [{bar:30}] {msg}");
    let bar = ProgressBar::new((warmup + duration).as_millis() as u64)
        .with_style(style.map_err(LoadError::setup)?)
        .with_prefix(label.to_string());
    let (mut drawn_at, mut drawn_records) = (Instant::now(), 0);
    let mut edges = [(Edge::Start, warmup), (Edge::End, warmup + duration)]
        .into_iter()
        .peekable();
    let mut failed = None;
    let mut redraw_at = Instant::now();
    let mut is_finished = false;
    while !is_finished {
        let next_edge = progress.elapsed().zip(edges.peek());
        std::thread::sleep(next_edge.map_or(STEP, |(elapsed, (_, at))| {
            at.saturating_sub(elapsed).clamp(STEP / 20, STEP)
        }));
        is_finished = load.is_finished();
        if let Some(elapsed) = progress.elapsed() {
            let is_due = |(edge, at): &(Edge, Duration)| {
                *at <= elapsed || (*edge == Edge::End && progress.is_ending())
            };
            while let Some((edge, _)) = edges.next_if(is_due) {
                failed = failed.or(at_edge(edge).err());
            }
        }
        if Instant::now() >= redraw_at {
            redraw_at = Instant::now() + REDRAW;
            let records = progress.records();
            let rate = (records - drawn_records) as f64 / drawn_at.elapsed().as_secs_f64();
            (drawn_at, drawn_records) = (Instant::now(), records);
            draw(&bar, &progress, rate);
            failed = failed.or(watch().err());
        }
        if failed.is_some() {
            stop.store(true, Ordering::Relaxed);
        }
    }
    bar.finish_and_clear();
    let outcome = load
        .join()
        .unwrap_or_else(|_| Err(LoadError::Setup("the load generator panicked".into())));
    match failed {
        Some(error) => Err(LoadError::Setup(format!("{error:#}"))),
        None => outcome,
    }
}

fn draw(bar: &ProgressBar, progress: &Progress, rate: f64) {
    let elapsed = progress.elapsed().unwrap_or_default();
    bar.set_position(elapsed.as_millis() as u64);
    let mut message = format!("{} records/s", count(rate));
    if progress.unknown() + progress.failed() > 0 {
        message += &format!(
            ", {} batches unknown, {} failed",
            progress.unknown(),
            progress.failed()
        );
    }
    bar.set_message(message);
}
