//! The catalog file on disk: read once at start, then looked at every second.
//!
//! Runs on a control thread; it blocks on the disk. A file that is invalid, half written or an unsafe edit (such as a
//! lower generation; see [`check_transition`]) leaves the running catalog in force and is reported once.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::etcd::view::View;
use super::fault::{CatalogError, CatalogErrors};
use super::model::Catalog;
use super::parse::parse_catalog;
use super::transition::check_transition;

/// How often the file is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The size limit of a catalog file or a tenant's key set (JWKS). A larger file was probably named by mistake.
const MAX_FILE_BYTES: u64 = 256 << 20;

type Judge<'a> = &'a dyn Fn(&Catalog, &Catalog) -> Result<(), CatalogErrors>;

/// A loaded catalog file: the parsed catalog, and the text that it was parsed from.
#[derive(Debug, Clone)]
pub struct CatalogFile {
    /// The parsed catalog.
    pub catalog: Arc<Catalog>,
    content: Content,
}

/// The bytes a catalog was made from: the file itself and the key sets it names.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Content {
    text: String,
    /// `None` for a key set that could not be read.
    key_sets: Vec<(PathBuf, Option<String>)>,
}

pub(super) fn read_text(path: &Path) -> io::Result<String> {
    let size = std::fs::metadata(path)?.len();
    if size > MAX_FILE_BYTES {
        let why = format!("{size} bytes are more than {MAX_FILE_BYTES}, the limit");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    String::from_utf8(std::fs::read(path)?).map_err(|_| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "it is not valid UTF-8; save it with that encoding",
        )
    })
}

fn unreadable(path: &Path, error: &io::Error) -> CatalogErrors {
    CatalogErrors(vec![CatalogError {
        file: path.to_path_buf(),
        line: None,
        cause: format!("the catalog cannot be read: {error}"),
        remedy: "name a readable catalog file with --catalog".to_string(),
    }])
}

fn read_and_parse(path: &Path) -> (Content, Result<Catalog, CatalogErrors>) {
    let mut content = Content::default();
    match read_text(path) {
        Ok(text) => content.text = text,
        Err(error) => return (content, Err(unreadable(path, &error))),
    }
    let mut key_sets = Vec::new();
    let parsed = parse_catalog(path, &content.text, &mut |file| {
        let json = read_text(file);
        key_sets.push((file.to_path_buf(), json.as_ref().ok().cloned()));
        json
    });
    content.key_sets = key_sets;
    (content, parsed)
}

impl Catalog {
    /// Parses `text` as if it were the content of the file `path`.
    #[doc(hidden)]
    pub fn of_text(path: &Path, text: &str) -> Result<Self, CatalogErrors> {
        parse_catalog(path, text, &mut read_text)
    }
}

impl CatalogFile {
    /// An empty placeholder for when the catalog is in etcd, which is not read until the broker starts.
    #[doc(hidden)]
    pub fn empty(source: &Path) -> Self {
        Self {
            catalog: Arc::new(View::default().catalog(source.into())),
            content: Content::default(),
        }
    }

    #[doc(hidden)]
    pub fn text(&self) -> &str {
        &self.content.text
    }

    /// Reads and validates the file, or names everything that is wrong with it.
    pub fn load(path: &Path) -> Result<Self, CatalogErrors> {
        let (content, parsed) = read_and_parse(path);
        Ok(Self {
            catalog: Arc::new(parsed?),
            content,
        })
    }

    /// Returns a `CatalogWatch`, which reloads the file when polled if its content has changed.
    pub fn watch(self, now: Instant) -> CatalogWatch {
        CatalogWatch {
            running: self.catalog,
            seen: self.content,
            due: now + POLL_INTERVAL,
            unreadable_since: None,
        }
    }
}

/// Notices changes of a catalog file.
#[derive(Debug)]
pub struct CatalogWatch {
    running: Arc<Catalog>,
    /// The content that was last validated, whether accepted or not. The same bytes are not validated twice.
    seen: Content,
    due: Instant,
    /// The error already reported while the file cannot be read.
    unreadable_since: Option<io::ErrorKind>,
}

impl CatalogWatch {
    /// The catalog in force.
    pub fn running(&self) -> &Arc<Catalog> {
        &self.running
    }

    /// When [`CatalogWatch::poll`] will next look at the disk.
    pub fn due(&self) -> Instant {
        self.due
    }

    /// Looks at the file when a second has passed. `None`: nothing changed. `Some(Ok)`: a new catalog is in force.
    /// `Some(Err)`: the changed file is refused, and the running catalog stays in force.
    ///
    /// `judge` may refuse a file that is otherwise valid.
    pub fn poll(
        &mut self,
        now: Instant,
        judge: &dyn Fn(&Catalog) -> Result<(), CatalogErrors>,
    ) -> Option<Result<Arc<Catalog>, CatalogErrors>> {
        self.poll_with(now, &|running, next| {
            check_transition(running, next).and_then(|()| judge(next))
        })
    }

    /// Makes the next poll validate the file even if it has not changed.
    #[doc(hidden)]
    pub fn forget_seen(&mut self) {
        self.seen = Content::default();
    }

    /// As [`CatalogWatch::poll`], but without `check_transition`. `judge` gets the running catalog and the new one.
    #[doc(hidden)]
    pub fn poll_with(
        &mut self,
        now: Instant,
        judge: Judge,
    ) -> Option<Result<Arc<Catalog>, CatalogErrors>> {
        if now < self.due {
            return None;
        }
        self.due = now + POLL_INTERVAL;
        self.look(judge)
    }

    /// Makes the next [`CatalogWatch::poll`] look at the file whatever the time.
    pub fn look_soon(&mut self, now: Instant) {
        self.due = self.due.min(now);
    }

    fn look(&mut self, judge: Judge) -> Option<Result<Arc<Catalog>, CatalogErrors>> {
        let path = self.running.source().to_path_buf();
        let text = match read_text(&path) {
            Ok(text) => text,
            Err(error) => {
                let known = self.unreadable_since.replace(error.kind());
                return (known != Some(error.kind())).then(|| Err(unreadable(&path, &error)));
            }
        };
        let was_unreadable = self.unreadable_since.take().is_some();
        if !was_unreadable && text == self.seen.text && self.key_sets_unchanged() {
            return None;
        }
        let (content, parsed) = read_and_parse(&path);
        if content == self.seen {
            return None;
        }
        self.seen = content;
        let judged = parsed.and_then(|next| {
            judge(&self.running, &next)?;
            Ok(Arc::new(next))
        });
        if let Ok(next) = &judged {
            self.running = Arc::clone(next);
        }
        Some(judged)
    }

    fn key_sets_unchanged(&self) -> bool {
        let mut sets = self.seen.key_sets.iter();
        sets.all(|(file, json)| read_text(file).ok() == *json)
    }
}
