//! A broker must start on a partition whose major device number is 259, like those of NVMe disks.

use std::process::Command;

use super::{Running, serve};
use crate::support::brokers::{Brokers, scratch};
use crate::support::faults::did;

/// An ext4 file system on the only partition of a loop device.
struct Partition {
    device: String,
    at: String,
}

impl Partition {
    fn mount(image: &str, at: &str) -> Result<Self, String> {
        did("truncate", &["-s", "700M", image])?;
        let attached = Command::new("losetup")
            .args(["-fP", "--show", image])
            .output();
        let attached = attached.map_err(|error| format!("losetup: {error}"))?;
        if !attached.status.success() {
            return Err(String::from_utf8_lossy(&attached.stderr).into());
        }
        let mounted = Self {
            device: String::from_utf8_lossy(&attached.stdout).trim().into(),
            at: at.into(),
        };
        let partition = format!("{}p1", mounted.device);
        did("addpart", &[&mounted.device, "1", "2048", "1400000"])?;
        did("mkfs.ext4", &["-q", &partition])?;
        did("mount", &["-m", &partition, at])?;
        Ok(mounted)
    }
}

impl Drop for Partition {
    fn drop(&mut self) {
        let _ = did("umount", &["-l", &self.at]);
        let _ = did("losetup", &["-d", &self.device]);
    }
}

#[test_host::needs(mounts)]
#[test]
fn a_broker_starts_on_a_partition() {
    let dir = scratch();
    let path = |name| dir.path().join(name).display().to_string();
    let _partition = Partition::mount(&path("image"), &path("mounted")).unwrap();
    let brokers = Brokers::prepare_with(1, |_| {});
    let mut command = serve(&brokers);
    command.env("FELIX_DATA_DIR", path("mounted/data"));
    Running::ready(&brokers, &mut command).stop_in_order();
}
