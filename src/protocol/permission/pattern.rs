//! The patterns of permissions: `*` stands for any run of bytes, every other byte for itself.

/// A pattern, sorted by shape when it is parsed so that the usual ones match in one compare.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pattern {
    text: Box<str>,
    shape: Shape,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    /// Nothing but stars.
    Any,
    /// No star.
    Exact,
    /// One star, at the end.
    Prefix,
    /// Stars elsewhere.
    General,
}

impl Pattern {
    /// Every text is a pattern.
    pub fn new(text: &str) -> Self {
        let stars = text.bytes().filter(|byte| *byte == b'*').count();
        let shape = if stars == 0 {
            Shape::Exact
        } else if stars == text.len() {
            Shape::Any
        } else if stars == 1 && text.ends_with('*') {
            Shape::Prefix
        } else {
            Shape::General
        };
        Self {
            text: Box::from(text),
            shape,
        }
    }

    /// The pattern as it is written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether the pattern covers all of `resource`.
    pub fn matches(&self, resource: &[u8]) -> bool {
        let text = self.text.as_bytes();
        match self.shape {
            Shape::Any => true,
            Shape::Exact => resource == text,
            Shape::Prefix => resource.starts_with(&text[..text.len() - 1]),
            Shape::General => matches_general(text, resource),
        }
    }

    /// Whether this is a grant on keys, `cache:TENANT/NAMESPACE/CACHE/KEY`, that covers `key` of `cache`, or with
    /// `is_prefix` every key that begins so.
    ///
    /// The two halves are matched apart. Otherwise a star in a grant on caches could reach into the key, and
    /// `cache:t/*/a` would cover the key `a` of every cache.
    pub fn covers_key(&self, cache: &[u8], key: &[u8], is_prefix: bool) -> bool {
        let Some((at, _)) = self.text.match_indices('/').nth(2) else {
            return false;
        };
        let (of_cache, of_key) = (&self.text[..at], &self.text[at + 1..]);
        (!is_prefix || of_key.ends_with('*'))
            && matches_general(of_cache.as_bytes(), cache)
            && matches_general(of_key.as_bytes(), key)
    }

    /// Whether the pattern covers some text that starts with `prefix` and goes on after it.
    pub fn could_match_below(&self, prefix: &[u8]) -> bool {
        match self.text.split_once('*') {
            // The first star takes whatever is left of the prefix.
            Some((head, _)) => head.bytes().zip(prefix).all(|(a, b)| a == *b),
            None => self.text.len() > prefix.len() && self.text.as_bytes().starts_with(prefix),
        }
    }
}

/// Greedy matching that only ever goes back to the last star: at most
/// `pattern.len() * resource.len()` steps, whatever the pattern.
fn matches_general(pattern: &[u8], resource: &[u8]) -> bool {
    let (mut p, mut r) = (0, 0);
    let mut last_star: Option<(usize, usize)> = None;
    while r < resource.len() {
        if p < pattern.len() && pattern[p] == b'*' {
            if p + 1 == pattern.len() {
                return true;
            }
            last_star = Some((p, r));
            p += 1;
        } else if p < pattern.len() && pattern[p] == resource[r] {
            p += 1;
            r += 1;
        } else if let Some((star, taken)) = last_star {
            // Let the last star take one byte more.
            last_star = Some((star, taken + 1));
            p = star + 1;
            r = taken + 1;
        } else {
            return false;
        }
    }
    pattern[p..].iter().all(|byte| *byte == b'*')
}
