//! Reads processor times and quotas from /proc and from control groups of versions 1 and 2.

use procfs_core::process::Status;
use procfs_core::{FromRead, ProcessCGroups};
use std::io::{self, Read as _};
use std::path::Path;
use std::time::Duration;

/// The unit of /proc/stat.
const TICK_MS: u64 = 10;
/// Most of the files fit, and so take one read.
const BUFFER_BYTES: usize = 4096;

/// The text of a file, if it can be read.
type Files<'a> = &'a dyn Fn(&Path) -> Option<String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Quota {
    /// Processor time for each second.
    pub micros: u64,
    /// The total length of the periods in which the group used up its quota.
    pub throttled: Duration,
}

pub(super) fn read_file(path: &Path) -> io::Result<String> {
    let mut text = String::with_capacity(BUFFER_BYTES);
    std::fs::File::open(path)?.read_to_string(&mut text)?;
    Ok(text)
}

fn parse<T: FromRead>(files: Files<'_>, path: &str) -> Option<T> {
    T::from_read(files(Path::new(path))?.as_bytes()).ok()
}

/// The smallest quota of the process's control group and its ancestors. In a container the group's own folder may be
/// mounted as the root, which is one of the ancestors.
pub(super) fn quota(files: Files<'_>) -> Option<Quota> {
    let ProcessCGroups(groups) = parse(files, "/proc/self/cgroup")?;
    let first_version = groups.iter().find(|it| it.controllers.iter().any(|name| name == "cpu"));
    let own = first_version.or_else(|| groups.iter().find(|it| it.controllers.is_empty()))?;
    let root = if first_version.is_some() { "/sys/fs/cgroup/cpu" } else { "/sys/fs/cgroup" };
    let quotas = Path::new(own.pathname.trim_start_matches('/')).ancestors().filter_map(|group| {
        let file = |name: &str| files(&Path::new(root).join(group).join(name));
        // Without a quota the files have `-1` or `max`.
        let (time, period) = if first_version.is_some() {
            (number(&file("cpu.cfs_quota_us")?)?, number(&file("cpu.cfs_period_us")?)?)
        } else {
            let text = file("cpu.max")?;
            let (time, period) = text.split_once(' ')?;
            (number(time)?, number(period)?)
        };
        let periods = file("cpu.stat").and_then(|text| number(field(&text, "nr_throttled")?));
        Some(Quota {
            micros: time.saturating_mul(1_000_000).checked_div(period)?.max(1),
            throttled: Duration::from_micros(periods.unwrap_or(0).saturating_mul(period)),
        })
    });
    quotas.min_by_key(|quota| quota.micros)
}

/// The number of processors on which the process may run, and the sum of their idle times.
pub(super) fn processors(files: Files<'_>) -> Option<(u32, Duration)> {
    let allowed = parse::<Status>(files, "/proc/self/status")?.cpus_allowed_list?;
    let is_allowed =
        |id: &u64| allowed.iter().any(|it| (u64::from(it.0)..=u64::from(it.1)).contains(id));
    // The library's `KernelStats` drops the numbers of the processors, which have gaps while some are offline.
    let stat = files(Path::new("/proc/stat"))?;
    let idle_ticks = stat.lines().filter_map(|line| {
        let mut fields = line.strip_prefix("cpu")?.split(' ').map(number);
        fields.next()?.filter(is_allowed)?;
        // A processor that waits for a disk is idle too.
        fields.skip(3).take(2).sum::<Option<u64>>()
    });
    let (count, ticks) = idle_ticks.fold((0, 0), |(count, sum), ticks| (count + 1, sum + ticks));
    (count > 0).then(|| (count, Duration::from_millis(ticks * TICK_MS)))
}

/// The first half of the kernel's boot id, which is random, and which containers share with their host.
pub(super) fn machine_id(files: Files<'_>) -> Option<u64> {
    let digits = files(Path::new("/proc/sys/kernel/random/boot_id"))?.replace('-', "");
    u64::from_str_radix(digits.get(..16)?, 16).ok()
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name))
}

fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(all: &[(&str, &str)]) -> impl Fn(&Path) -> Option<String> + use<> {
        let all: Vec<_> = all.iter().map(|it| (it.0.to_owned(), it.1.to_owned())).collect();
        move |path| all.iter().find(|it| Path::new(&it.0) == path).map(|it| it.1.clone())
    }

    #[test]
    fn the_smallest_quota_of_either_version_counts() {
        let first = files(&[
            ("/proc/self/cgroup", "3:cpuset:/x\n1:cpu,cpuacct:/a/b\n0::/\n"),
            ("/sys/fs/cgroup/cpu/a/b/cpu.cfs_quota_us", "-1\n"),
            ("/sys/fs/cgroup/cpu/a/cpu.cfs_quota_us", "4000\n"),
            ("/sys/fs/cgroup/cpu/a/cpu.cfs_period_us", "25000\n"),
            ("/sys/fs/cgroup/cpu/a/cpu.stat", "nr_periods 90\nnr_throttled 80\n"),
        ]);
        let throttled = Duration::from_secs(2);
        assert_eq!(quota(&first), Some(Quota { micros: 160_000, throttled }));
        let second = files(&[
            ("/proc/self/cgroup", "0::/a/b\n"),
            ("/sys/fs/cgroup/a/b/cpu.max", "400000 100000\n"),
            ("/sys/fs/cgroup/a/cpu.max", "max 100000\n"),
            ("/sys/fs/cgroup/cpu.max", "150000 100000\n"),
        ]);
        assert_eq!(quota(&second).unwrap().micros, 1_500_000);
        assert_eq!(quota(&files(&[("/proc/self/cgroup", "0::/\n")])), None);
    }

    #[test]
    fn the_boot_id_names_the_machine() {
        let boot_id = "0123abcd-4567-49ef-8000-000000000000\n";
        let machine = files(&[("/proc/sys/kernel/random/boot_id", boot_id)]);
        assert_eq!(machine_id(&machine), Some(0x0123_abcd_4567_49ef));
        assert_eq!(machine_id(&files(&[])), None);
    }

    #[test]
    fn only_the_allowed_processors_count() {
        let status = read_file(Path::new("/proc/self/status")).unwrap();
        let machine = files(&[
            ("/proc/self/status", &format!("{status}Cpus_allowed_list:\t0,2-7\n")),
            ("/proc/stat", "cpu  0 9 9 9 9\ncpu0 1 1 1 70 5 1\ncpu1 1 1 1 9 9\ncpu2 1 1 1 20 5\n"),
        ]);
        assert_eq!(processors(&machine), Some((2, Duration::from_secs(1))));
    }
}
