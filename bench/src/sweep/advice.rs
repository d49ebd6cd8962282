//! What a sweep on the tool's own clusters recommends, and why it sometimes recommends nothing.

use super::point::{Config, NEARLY, Point};

const DEFAULT_DEPTH: u32 = 128;

/// The fastest of `points`, whether or not the load held them back.
pub(super) fn fastest<'a>(points: impl IntoIterator<Item = &'a Point>) -> Option<&'a Point> {
    best_by(points.into_iter().collect(), |_, records_per_s| {
        records_per_s
    })
}

/// The fastest of the points that show what the brokers can do.
pub(super) fn fastest_sound(points: &[Point]) -> Option<&Point> {
    fastest(points.iter().filter(|point| point.flaw().is_none()))
}

/// The configuration to recommend: the cores of the fastest sound row, with the depth that suits readers too.
pub(super) fn recommend(saturated: &[Point], lagging: &[Point]) -> Option<Config> {
    let fastest = fastest_sound(saturated)?;
    let is_sound = |point: &&Point| {
        let mut alone = saturated
            .iter()
            .filter(|other| other.config == point.config);
        point.flaw().is_none() && alone.all(|other| other.flaw().is_none())
    };
    // The geometric mean of both rates serves neither publishers nor readers at the others' expense.
    let with_readers = best_by(
        lagging.iter().filter(is_sound).collect(),
        |point, records_per_s| (records_per_s * point.read_mb_per_s.unwrap_or(0.0)).sqrt(),
    );
    Some(with_readers.unwrap_or(fastest).config)
}

/// Picks, among the points near the highest `rate`, the fewest cores and then the queue depth nearest the default.
/// `rate` gets a point and the records a second of one of its rounds.
fn best_by(points: Vec<&Point>, rate: fn(&Point, f64) -> f64) -> Option<&Point> {
    let median = |point: &Point| rate(point, point.records_per_s.median);
    let top = *points
        .iter()
        .max_by(|a, b| median(a).total_cmp(&median(b)))?;
    // A lead that lies within the spread of the rounds may be chance.
    let overlaps =
        |point: &Point| rate(point, point.records_per_s.max) >= rate(top, top.records_per_s.min);
    points
        .into_iter()
        .filter(|point| median(point) >= NEARLY * median(top) || overlaps(point))
        .min_by_key(|point| {
            (
                point.config.cores,
                point.config.queue_depth.abs_diff(DEFAULT_DEPTH),
            )
        })
}

/// Why nothing is recommended, or why more cores than the recommended ones may still pay.
pub(super) fn caveat(saturated: &[Point], recommended: Option<Config>) -> Option<String> {
    let Some(config) = recommended else {
        let flaw = fastest(saturated)?.flaw()?;
        return Some(format!(
            "no row shows what the brokers can do; the fastest is {flaw}. Run the brokers by themselves, and \
             `felix-bench sweep --addr` on another host"
        ));
    };
    let mut more = saturated
        .iter()
        .filter(|point| point.config.cores > config.cores)
        .peekable();
    if more.peek().is_none() {
        return Some("more cores may be faster: the range ended here".into());
    }
    let unsound = more.find(|point| point.flaw().is_some())?;
    Some(format!(
        "more cores may be faster: a row of {} cores is {}",
        unsound.config.cores,
        unsound.flaw()?
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(saturated: &[Point], lagging: &[Point]) -> Option<String> {
        recommend(saturated, lagging).map(|config| config.flags())
    }

    fn understated(mut point: Point) -> Point {
        point.load_is_limit = true;
        point
    }

    #[test]
    fn cores_and_depth_are_recommended_only_where_they_pay() {
        let points = [
            (1, 128, 60.0),
            (2, 32, 98.0),
            (2, 128, 96.0),
            (4, 128, 100.0),
        ]
        .map(|(cores, depth, rate)| Point::saturated(cores, depth, rate));
        assert_eq!(flags(&points, &[]).unwrap(), "--cores 2 --queue-depth 128");
        assert_eq!(caveat(&points, recommend(&points, &[])), None);
        let to_the_end = caveat(&points[..3], recommend(&points[..3], &[]));
        assert!(to_the_end.unwrap().contains("the range ended here"));
    }

    #[test]
    fn a_lead_within_the_spread_of_the_rounds_is_not_recommended() {
        let recommended = |slowest_of_deep| {
            let mut points = [128, 512].map(|depth| Point::saturated(1, depth, 0.0));
            points[0].records_per_s = crate::meter::Spread::of([70.0, 80.0, 95.0]);
            points[1].records_per_s = crate::meter::Spread::of([slowest_of_deep, 100.0, 110.0]);
            recommend(&points, &[]).unwrap().queue_depth
        };
        assert_eq!(recommended(90.0), 128);
        assert_eq!(recommended(99.0), 512);
    }

    #[test]
    fn nothing_is_recommended_from_understated_rows() {
        let points = [
            Point::saturated(1, 128, 60.0),
            understated(Point::saturated(2, 128, 100.0)),
        ];
        assert_eq!(flags(&points, &[]).unwrap(), "--cores 1 --queue-depth 128");
        let doubt = caveat(&points, recommend(&points, &[])).unwrap();
        assert!(doubt.contains("a row of 2 cores is understated"), "{doubt}");
        assert_eq!(flags(&points[1..], &[]), None);
        assert!(caveat(&points[1..], None).unwrap().contains("--load-cores"));
        let deeper = [understated(Point::saturated(1, 512, 99.0))];
        assert_eq!(flags(&points, &deeper), flags(&points, &[]));
    }

    #[test]
    fn a_deeper_queue_is_recommended_if_readers_gain_more_than_publishers_lose() {
        for (published, read, depth) in
            [(95.0, 150.0, 512), (100.0, 104.0, 128), (50.0, 150.0, 128)]
        {
            let points =
                [(128, 100.0, 100.0), (512, published, read)].map(|(depth, rate, read)| {
                    let mut point = Point::saturated(1, depth, rate);
                    point.read_mb_per_s = Some(read);
                    point
                });
            assert_eq!(recommend(&points, &points).unwrap().queue_depth, depth);
        }
    }
}
