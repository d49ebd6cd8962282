//! Rewrites a segment without its obsolete data, or with its extents grouped by log. Extents are still addressed by
//! their positions in the original file, not by those in the new one.
//!
//! The commit machine decides which segment and which extents ([`RewritePlan`]); `Rewriter` turns the bytes of the old
//! file into those of the new one; [`RewrittenMap`] translates positions to the new file for readers. None of them
//! opens a file.

mod frames;
mod job;
mod map;
mod plan;
mod read_back;
mod rewriter;

pub(crate) use frames::SHORT_FRAME_BYTES;
pub(crate) use job::{Patches, RewriteJob};
pub use map::RewrittenMap;
pub(crate) use map::{FrameStart, FrameTable};
pub use plan::{LogNeed, RewritePlan};
pub(crate) use read_back::{Verified, Verifier, read_back};
pub use rewriter::{Kept, RewriteFault, RewriteTotals};
pub(crate) use rewriter::{Rewriter, STEP_BYTES};
