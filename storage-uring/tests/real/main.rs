//! Tests of `Storage` with O_DIRECT, on the build directory's file system and on small loop devices.

mod common;
mod core_counts;
mod cut_damage;
mod device;
mod faults;
mod indexes;
mod killed;
mod loop_fs;
mod offline;
mod overtaken;
mod reading_ahead;
mod recent;
mod reclaim;
mod regrouping;
mod repair;
mod rewriting;
mod ring;
mod scattered;
mod small_disks;
