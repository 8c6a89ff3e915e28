//! A Markdown file, split into links, code and headings.

use std::collections::BTreeSet;

/// A part of a file, and the line (from 1) on which it begins.
pub struct Part {
    pub line: usize,
    pub text: String,
}

#[derive(Default)]
pub struct Markdown {
    /// The targets of links and images.
    pub links: Vec<Part>,
    /// What stands between backticks, with line breaks as spaces.
    pub spans: Vec<Part>,
    /// The lines of fenced blocks.
    pub block_lines: Vec<Part>,
    /// What may follow `#` in a link to this file.
    pub anchors: BTreeSet<String>,
}

impl Markdown {
    pub fn parse(content: &str) -> Self {
        let mut markdown = Self::default();
        let mut in_block = false;
        let mut open_span: Option<Part> = None;
        for (line, text) in (1..).zip(content.lines()) {
            if text.trim_start().starts_with("```") {
                in_block = !in_block;
            } else if in_block {
                markdown.block_lines.push(Part { line, text: text.to_owned() });
            } else if text.trim().is_empty() {
                // A backtick without a partner must not turn the following paragraphs into code.
                open_span = None;
            } else {
                markdown.add_heading(text);
                markdown.add_prose(line, text, &mut open_span);
            }
        }
        markdown
    }

    fn add_prose(&mut self, line: usize, text: &str, open_span: &mut Option<Part>) {
        for (index, piece) in text.split('`').enumerate() {
            if index > 0 {
                match open_span.take() {
                    Some(span) => self.spans.push(span),
                    None => *open_span = Some(Part { line, text: String::new() }),
                }
            }
            if let Some(span) = open_span {
                span.text.push_str(if index == 0 { " " } else { "" });
                span.text.push_str(piece);
            } else {
                let targets =
                    piece.split("](").skip(1).filter_map(|it| it.split([')', ' ']).next());
                self.links.extend(targets.map(|target| Part { line, text: target.to_owned() }));
            }
        }
    }

    /// Makes the anchor as GitHub does: lower case, no punctuation, and a number if the heading is repeated.
    fn add_heading(&mut self, text: &str) {
        let title = text.trim_start_matches('#');
        if title.len() == text.len() || !title.starts_with(' ') {
            return;
        }
        let kept = |c: &char| c.is_alphanumeric() || matches!(c, '-' | '_');
        let plain: String =
            title.trim().to_lowercase().replace(' ', "-").chars().filter(kept).collect();
        let (mut anchor, mut repeats) = (plain.clone(), 0);
        while !self.anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{plain}-{repeats}");
        }
    }
}
