//! Reads processor times and quotas from /proc and from control groups of versions 1 and 2.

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

/// From a `schedstat` file: how long the thread has run, and how long it has waited for a processor.
pub(super) fn thread_times(text: &str) -> Option<(Duration, Duration)> {
    let mut times = text.split(' ').map(|nanos| nanos.parse().ok().map(Duration::from_nanos));
    Some((times.next()??, times.next()??))
}

/// The smallest quota of the process's control group and its ancestors. In a container the group's own folder may be
/// mounted as the root, which is one of the ancestors.
pub(super) fn quota(files: Files<'_>) -> Option<Quota> {
    let groups = files(Path::new("/proc/self/cgroup"))?;
    let group_of = |controller: &str| {
        let mut lines = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
        lines.find(|(names, _)| names.split(',').any(|it| it == controller)).map(|(_, path)| path)
    };
    let first_version = group_of("cpu");
    let root = if first_version.is_some() { "/sys/fs/cgroup/cpu" } else { "/sys/fs/cgroup" };
    let quotas =
        Path::new(first_version.or_else(|| group_of(""))?).ancestors().filter_map(|group| {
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
    let status = files(Path::new("/proc/self/status"))?;
    let allowed = field(&status, "Cpus_allowed_list:")?.split(',').map(|part| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(number(first)?..=number(last)?)
    });
    let allowed: Vec<_> = allowed.collect::<Option<_>>()?;
    let stat = files(Path::new("/proc/stat"))?;
    let idle_ticks = stat.lines().filter_map(|line| {
        let mut fields = line.strip_prefix("cpu")?.split(' ').map(number);
        fields.next()?.filter(|id| allowed.iter().any(|ids| ids.contains(id)))?;
        // A processor that waits for a disk is idle too.
        fields.skip(3).take(2).sum::<Option<u64>>()
    });
    let (count, ticks) = idle_ticks.fold((0, 0), |(count, sum), ticks| (count + 1, sum + ticks));
    (count > 0).then(|| (count, Duration::from_millis(ticks * TICK_MS)))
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

    fn files(all: &'static [(&str, &str)]) -> impl Fn(&Path) -> Option<String> {
        move |path| all.iter().find(|it| Path::new(it.0) == path).map(|it| it.1.to_owned())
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
    fn only_the_allowed_processors_count() {
        let machine = files(&[
            ("/proc/self/status", "Cpus_allowed:\td\nCpus_allowed_list:\t0,2-7\n"),
            ("/proc/stat", "cpu  0 9 9 9 9\ncpu0 1 1 1 70 5 1\ncpu1 1 1 1 9 9\ncpu2 1 1 1 20 5\n"),
        ]);
        assert_eq!(processors(&machine), Some((2, Duration::from_secs(1))));
    }
}
