//! Rust tests are found by nextest, but tests in scripts run only if a part starts them.

use super::{Finding, has_word};
use crate::repository::Text;

const PARTS: &str = "tests/parts.sh";
/// Starts the tests of `tests/interface/manual`.
const MANUAL_SUITES: &str = "tests/interface/programs/suites.py";
/// The test runners of these folders find every `test_*.py` by themselves.
const SEARCHED_FOLDERS: [&str; 3] =
    ["tests/cluster/replication", "tests/ecosystem/credentials", "tests/ecosystem/python"];

pub fn check(texts: &[Text]) -> Vec<Finding> {
    let what = "no part runs this: add a command to tests/parts.sh";
    let unlisted = texts.iter().filter(|text| is_unlisted(&text.path, texts));
    unlisted.map(|text| Finding::new(&text.path, 1, what)).collect()
}

fn is_unlisted(path: &str, texts: &[Text]) -> bool {
    let Some((folder, file)) = path.rsplit_once('/') else { return false };
    let names = |starter: &str, word: &str| {
        texts.iter().any(|text| text.path == starter && has_word(&text.content, word))
    };
    if ["run.sh", "test.sh"].contains(&file) {
        return folder != "tests" && !names(PARTS, path);
    }
    let name = match file.strip_suffix(".py") {
        Some(name) if name.starts_with("test_") && !SEARCHED_FOLDERS.contains(&folder) => name,
        Some(name) if name.starts_with("long_") => name,
        None if file.ends_with(".long.mjs") => file,
        _ => return false,
    };
    let own = format!("{folder}/run.sh");
    ![PARTS, MANUAL_SUITES, own.as_str()].into_iter().any(|starter| names(starter, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_that_nothing_starts_is_found() {
        let text = |(path, content): (&str, &str)| Text {
            path: path.to_owned(),
            content: content.to_owned(),
        };
        for (path, count) in [
            ("tests/a/test_port.py", 0),
            ("tests/a/test_tables.py", 0),
            ("tests/a/helpers.py", 0),
            ("tests/ecosystem/python/test_new.py", 0),
            ("tests/a/test_table.py", 1),
            ("tests/b/test_tables.py", 1),
            ("tests/b/run.sh", 1),
            ("tests/b/browser.long.mjs", 1),
            ("tests/ecosystem/python/long_new.py", 1),
        ] {
            let parts = (PARTS, "run tests/a/run.sh test_port");
            let texts = [parts, ("tests/a/run.sh", "python3 test_tables.py"), (path, "")].map(text);
            assert_eq!(check(&texts).len(), count, "{path}");
        }
    }
}
