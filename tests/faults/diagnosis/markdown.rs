//! Finds the calls of `rangedb-cli` in Markdown. Parses only as much of the shell's syntax as the documentation uses.

const PROGRAM: &str = "rangedb-cli";

#[derive(Debug)]
pub struct DocumentedCommand {
    /// The nearest heading above it.
    pub section: String,
    pub arguments: Vec<String>,
    /// True in a sentence, where a command may be incomplete; false in a block of shell commands.
    pub is_inline: bool,
}

pub fn commands(text: &str) -> Vec<DocumentedCommand> {
    let text = text.replace("\\\n", " ");
    let (mut found, mut section, mut language) = (Vec::new(), "", None);
    for line in text.lines().map(str::trim) {
        if let Some(named) = line.strip_prefix("```") {
            language = language.is_none().then_some(named);
            continue;
        }
        let code: Vec<_> = match language {
            Some("sh" | "bash" | "shell") => vec![line],
            Some("console") => line.strip_prefix("$ ").into_iter().collect(),
            Some(_) => continue,
            None if line.starts_with('#') => {
                section = line.trim_start_matches(['#', ' ']);
                continue;
            }
            None => line.split('`').filter(|quoted| quoted.starts_with(PROGRAM)).collect(),
        };
        for words in code.into_iter().flat_map(simple_commands) {
            // For cargo it is the name of a package.
            if words.iter().any(|word| word == "cargo") {
                continue;
            }
            if let Some(program) = words.iter().position(|word| word == PROGRAM) {
                let (section, arguments) = (section.to_owned(), words[program + 1..].to_vec());
                found.push(DocumentedCommand { section, arguments, is_inline: language.is_none() });
            }
        }
    }
    found
}

/// The words of each command in a line, without quotes and comments.
fn simple_commands(line: &str) -> Vec<Vec<String>> {
    let (mut commands, mut words, mut word, mut quote) =
        (Vec::new(), Vec::new(), None::<String>, None);
    for character in line.chars() {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (None, '"' | '\'') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None, '#') if word.is_none() => break,
            (None, ' ') => words.extend(word.take()),
            (None, ';' | '|' | '&' | '(' | ')' | '<' | '>' | '[' | '\\') => {
                // In `2>`, the number belongs to the redirection.
                words.extend(word.take().filter(|word| character != '>' || word != "2"));
                commands.push(std::mem::take(&mut words));
            }
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    commands.push(words);
    commands
}

#[test]
fn commands_are_found_in_blocks_and_sentences() {
    let text = "## A\n```sh\n# no heading\nK=$(rangedb-cli put '' \\\n \"a b\") # c\n```\n\
        Run `rangedb-cli admin config list|get`.\n```\nrangedb-cli in a diagram\n```";
    let found: Vec<_> = commands(text)
        .iter()
        .map(|it| format!("{} {} {}", it.section, it.is_inline, it.arguments.join(",")))
        .collect();
    assert_eq!(found, ["A false put,,a b", "A true admin,config,list"]);
}
