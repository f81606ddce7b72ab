//! Memory limit of this process's control group, in cgroup v1 or v2.
//!
//! The lowest limit of the group and its ancestors counts. A container may see only a part of the
//! hierarchy, so the group's path is resolved against the root of each mount.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Returns the control group's memory limit in bytes, or `None` if there is no limit or it cannot
/// be read.
pub(super) fn memory_limit() -> Option<u64> {
    lowest_limit(|path| fs::read_to_string(path).ok())
}

fn lowest_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let groups = read(Path::new("/proc/self/cgroup"))?;
    let mounts = read(Path::new("/proc/self/mountinfo"))?;
    let files = mounts
        .lines()
        .filter_map(|mount| limit_files(mount, &groups));
    // The value "max" means unlimited, and is skipped because it does not parse.
    let limits = files
        .flatten()
        .filter_map(|file| read(&file)?.trim().parse().ok());
    limits.min()
}

/// Returns the files that may contain a limit, if this line of `mountinfo` mounts the memory
/// controller.
fn limit_files(mount: &str, groups: &str) -> Option<Vec<PathBuf>> {
    let (place, filesystem) = mount.split_once(" - ")?;
    let mut place = place.split(' ').skip(3);
    let root = place.next()?;
    let mount_point = Path::new(place.next()?);
    let lists = |list: &str, name| list.split(',').any(|item| item == name);
    let (controller, names): (_, &[_]) = match filesystem.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => ("", &["memory.max", "memory.high"]),
        ["cgroup", _, options] if lists(options, "memory") => {
            ("memory", &["memory.limit_in_bytes"])
        }
        _ => return None,
    };
    let group = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        lists(controllers, controller).then_some(Path::new(path))
    })?;
    let levels = group.strip_prefix(root).ok()?.ancestors();
    let files = levels.flat_map(|level| names.iter().map(move |name| level.join(name)));
    Some(files.map(|file| mount_point.join(file)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "30 24 0:26 / /cg rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate";

    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let proc = [
            ("/proc/self/cgroup", groups),
            ("/proc/self/mountinfo", mounts),
        ];
        lowest_limit(|path| {
            let mut all = proc.iter().chain(files);
            let (_, text) = all.find(|(name, _)| Path::new(name) == path)?;
            Some(format!("{text}\n"))
        })
    }

    #[test]
    fn the_lowest_limit_of_nested_groups_counts() {
        let files = [
            ("/cg/pods/memory.max", "9000"),
            ("/cg/pods/weir/memory.max", "4000"),
            ("/cg/pods/weir/node/memory.max", "max"),
            ("/cg/pods/other/memory.high", "1000"),
        ];
        assert_eq!(limit("0::/pods/weir/node", V2, &files), Some(4000));
        assert_eq!(limit("0::/pods/other", V2, &files), Some(1000));
        assert_eq!(limit("0::/system", V2, &files), None);
        assert_eq!(limit("0::/", V2, &[("/cg/memory.max", "7000")]), Some(7000));
    }

    #[test]
    fn a_v1_container_sees_its_own_group_at_the_mount_point() {
        let mounts = format!(
            "{V2}\n31 24 0:27 /docker/c /cpu rw - cgroup cgroup rw,cpu,cpuacct\n\
             32 24 0:28 /docker/c /memory rw - cgroup cgroup rw,memory"
        );
        let groups = "3:cpu,cpuacct:/docker/c\n2:memory:/docker/c/node\n0::/";
        let files = [
            ("/memory/memory.limit_in_bytes", "5000"),
            ("/memory/node/memory.limit_in_bytes", "9223372036854771712"),
        ];
        assert_eq!(limit(groups, &mounts, &files), Some(5000));
    }

    #[test]
    fn without_proc_there_is_no_limit() {
        assert_eq!(lowest_limit(|_| None), None);
    }
}
