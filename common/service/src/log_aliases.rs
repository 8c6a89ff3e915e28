//! Keeps the log filters of earlier releases working. A filter selects lines by the path of the module that logs them,
//! so a module that moves needs a row in `log_aliases.tsv`: its released path, and its present one.

fn aliases() -> impl Iterator<Item = (&'static str, &'static str)> {
    include_str!("log_aliases.tsv").lines().filter_map(|line| line.split_once('\t'))
}

/// The filter with further directives for the present paths of the modules that it names.
pub(crate) fn expand(filter: &str) -> String {
    let mut directives: Vec<(&str, &str)> = filter
        .split(',')
        .map(|it| it.trim().split_at(it.trim().find(['=', '[']).unwrap_or(it.trim().len())))
        .filter(|(target, _)| target.starts_with("rangedb"))
        .collect();
    // Of two directives for one path the later one counts, so the more specific ones and the given ones come last.
    directives.sort_by_key(|(target, _)| target.len());
    let mut expanded = String::new();
    for (target, rest) in directives {
        for (released, present) in aliases() {
            if let Some(inner) = target.strip_prefix(released) {
                expanded += &format!("{present}{inner}{rest},");
            } else if released.starts_with(target) && !present.starts_with(target) {
                expanded += &format!("{present}{rest},");
            }
        }
    }
    expanded + filter
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    fn debugs(filter: &str, module: &str) -> bool {
        expand(filter).parse::<Targets>().unwrap().would_enable(module, &Level::DEBUG)
    }

    #[test]
    fn a_released_path_and_each_of_its_parents_select_the_moved_module() {
        assert!(aliases().count() > 10);
        for (released, present) in aliases() {
            let parents = released.match_indices("::").map(|(at, _)| &released[..at]);
            for path in parents.chain([released]) {
                assert!(debugs(&format!("info,{path}=debug"), present), "{path} for {present}");
            }
        }
    }

    #[test]
    fn the_more_specific_directive_counts() {
        let filter = "rangedb_gateway::watch::feed=off,rangedb_gateway::watch=debug,info";
        assert!(debugs(filter, "rangedb_gateway_core::watch::hub"));
        assert!(!debugs(filter, "rangedb_gateway_core::watch::feed"));
        assert!(!debugs(filter, "rangedb_gateway_core::routing"));
        let filter = "rangedb_gateway=warn,rangedb_gateway_core=debug";
        assert!(debugs(filter, "rangedb_gateway_core::watch"));
    }
}
