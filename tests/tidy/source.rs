//! Extracts what the rules need from a Rust file: the paths that it uses and the modules that it declares.
//! A tokenizer is sufficient for this. It ignores comments and literals.

/// A path that the file uses. Each leaf of a `use` tree is a path of its own.
pub(crate) struct Use {
    /// The line number, starting with 1.
    pub(crate) line: usize,
    /// The segments, such as `["crate", "model", "Id"]`. A glob ends with `*`.
    pub(crate) path: Vec<String>,
    /// The inline modules around the path, outermost first.
    pub(crate) inside: Vec<String>,
}

/// A declaration `mod name;`.
pub(crate) struct Module {
    /// The name of the module.
    pub(crate) name: String,
    /// The file, if there is a `#[path]`.
    pub(crate) at: Option<String>,
    /// The inline modules around the declaration, outermost first.
    pub(crate) inside: Vec<String>,
}

/// The contents of one file, as far as the rules need them.
#[derive(Default)]
pub(crate) struct Source {
    /// All paths with more than one segment, and all leaves of `use` trees.
    pub(crate) uses: Vec<Use>,
    /// The modules that are declared here and defined in other files.
    pub(crate) modules: Vec<Module>,
}

#[derive(Clone, Debug, PartialEq)]
enum Kind {
    Word,
    Text,
    Mark,
}

#[derive(Clone, Debug)]
struct Token {
    kind: Kind,
    text: String,
    line: usize,
}

impl Source {
    /// Parses the text of a file.
    pub(crate) fn read(text: &str) -> Self {
        let tokens = tokens(text);
        let mut reader = Reader {
            tokens: &tokens,
            at: 0,
            depth: 0,
            inside: Vec::new(),
            path_attribute: None,
        };
        let mut source = Self::default();
        while reader.at < tokens.len() {
            reader.step(&mut source);
        }
        source
    }
}

struct Reader<'a> {
    tokens: &'a [Token],
    at: usize,
    depth: usize,
    /// The open inline modules, each with the depth at which it closes.
    inside: Vec<(String, usize)>,
    path_attribute: Option<String>,
}

impl Reader<'_> {
    fn text(&self, at: usize) -> &str {
        self.tokens.get(at).map_or("", |token| token.text.as_str())
    }

    fn is_word(&self, at: usize) -> bool {
        self.tokens.get(at).is_some_and(|token| token.kind == Kind::Word)
    }

    fn modules_around(&self) -> Vec<String> {
        self.inside.iter().map(|(name, _)| name.clone()).collect()
    }

    /// Parses the next item, or skips one token.
    fn step(&mut self, source: &mut Source) {
        let token = &self.tokens[self.at];
        match token.text.as_str() {
            "{" if token.kind == Kind::Mark => self.depth += 1,
            "}" if token.kind == Kind::Mark => {
                self.depth = self.depth.saturating_sub(1);
                self.inside.retain(|(_, depth)| *depth <= self.depth);
            }
            "#" if token.kind == Kind::Mark => return self.attribute(),
            "mod" if self.is_word(self.at + 1) => return self.module(source),
            "use" if token.kind == Kind::Word => {
                self.at += 1;
                if self.text(self.at) == "::" {
                    self.at += 1;
                }
                return self.tree(Vec::new(), true, source);
            }
            _ if token.kind == Kind::Word => {
                let begins = self.at == 0 || ![".", "::"].contains(&self.text(self.at - 1));
                if begins && self.text(self.at + 1) == "::" {
                    return self.tree(Vec::new(), false, source);
                }
            }
            _ => {}
        }
        self.at += 1;
    }

    /// Parses `mod name;` or `mod name {`.
    fn module(&mut self, source: &mut Source) {
        let name = self.text(self.at + 1).to_owned();
        match self.text(self.at + 2) {
            ";" => {
                let inside = self.modules_around();
                source.modules.push(Module {
                    name,
                    at: self.path_attribute.take(),
                    inside,
                });
            }
            "{" => {
                self.depth += 1;
                self.inside.push((name, self.depth));
            }
            _ => {}
        }
        self.at += 3;
    }

    /// Parses a path. In a `use`, it may also be a tree, such as `a::{b, c::*}`, or a renamed import.
    fn tree(&mut self, mut path: Vec<String>, is_use: bool, source: &mut Source) {
        let line = self.tokens.get(self.at).map_or(0, |token| token.line);
        loop {
            let word = self.text(self.at).to_owned();
            if is_use && word == "{" {
                self.at += 1;
                while self.at < self.tokens.len() && self.text(self.at) != "}" {
                    let begin = self.at;
                    if self.text(self.at) != "," {
                        self.tree(path.clone(), true, source);
                    }
                    // Skips a token that isn't valid here, so that the loop always ends.
                    self.at += usize::from(self.at == begin);
                }
                self.at += 1;
                return;
            }
            if !(self.is_word(self.at) || is_use && word == "*") {
                break;
            }
            path.push(word);
            self.at += 1;
            if self.text(self.at) != "::" {
                break;
            }
            self.at += 1;
        }
        if is_use && self.text(self.at) == "as" {
            self.at += 2;
        }
        // `a::{self}` imports `a`.
        if path.len() > 1 && path.last().is_some_and(|last| last == "self") {
            path.pop();
        }
        if path.is_empty() {
            self.at += 1;
        } else {
            source.uses.push(Use {
                line,
                path,
                inside: self.modules_around(),
            });
        }
    }

    /// Parses `#[…]` or `#![…]`.
    fn attribute(&mut self) {
        self.at += 1;
        if self.text(self.at) == "!" {
            self.at += 1;
        }
        if self.text(self.at) != "[" {
            return;
        }
        let begin = self.at;
        let mut open = 0_usize;
        while self.at < self.tokens.len() {
            match self.text(self.at) {
                "[" => open += 1,
                "]" => open -= 1,
                _ => {}
            }
            self.at += 1;
            if open == 0 {
                break;
            }
        }
        let inner = &self.tokens[begin..self.at];
        if inner.get(1).is_some_and(|token| token.text == "path") {
            self.path_attribute = inner
                .iter()
                .find(|token| token.kind == Kind::Text)
                .map(|token| token.text.clone());
        }
    }
}

/// Splits a text into tokens. Comments are left out, and each literal is one token that isn't a word.
fn tokens(text: &str) -> Vec<Token> {
    let characters: Vec<char> = text.chars().collect();
    let mut tokens = Vec::new();
    let (mut at, mut line) = (0, 1);
    while at < characters.len() {
        let begin = at;
        let character = characters[at];
        let next = characters.get(at + 1).copied().unwrap_or(' ');
        let mut token = None;
        if character == '/' && next == '/' {
            at = position_of(&characters, at, |c| c == '\n');
        } else if character == '/' && next == '*' {
            at = after_block_comment(&characters, at);
        } else if let Some(end) = after_literal(&characters, at) {
            at = end;
            let literal: String = characters[begin..end].iter().collect();
            token = Some((Kind::Text, literal.trim_matches('"').to_owned()));
        } else if character.is_alphanumeric() || character == '_' {
            at = position_of(&characters, at, |c| !(c.is_alphanumeric() || c == '_'));
            token = Some((Kind::Word, characters[begin..at].iter().collect()));
        } else if character == ':' && next == ':' {
            at += 2;
            token = Some((Kind::Mark, "::".to_owned()));
        } else {
            at += 1;
            if !character.is_whitespace() {
                token = Some((Kind::Mark, character.to_string()));
            }
        }
        if let Some((kind, text)) = token {
            tokens.push(Token { kind, text, line });
        }
        line += characters[begin..at].iter().filter(|c| **c == '\n').count();
    }
    tokens
}

/// Returns the first position from `at` on at which `holds` is true, or the end.
fn position_of(characters: &[char], at: usize, holds: impl Fn(char) -> bool) -> usize {
    characters[at..]
        .iter()
        .position(|c| holds(*c))
        .map_or(characters.len(), |ahead| at + ahead)
}

/// Returns the position after a block comment. Block comments can be nested.
fn after_block_comment(characters: &[char], mut at: usize) -> usize {
    let mut open = 0_usize;
    while at < characters.len() {
        match (characters[at], characters.get(at + 1)) {
            ('/', Some('*')) => {
                open += 1;
                at += 2;
            }
            ('*', Some('/')) => {
                open -= 1;
                at += 2;
            }
            _ => at += 1,
        }
        if open == 0 {
            break;
        }
    }
    at
}

/// Returns the position after the literal that starts at `at`, if there is one: `"…"` or `r#"…"#`, also with a `b` or
/// `c` before it, or `'x'`. A lifetime isn't a literal.
fn after_literal(characters: &[char], at: usize) -> Option<usize> {
    let at_or = |at: usize| characters.get(at).copied().unwrap_or(' ');
    let after_word = at > 0 && (at_or(at - 1).is_alphanumeric() || at_or(at - 1) == '_');
    let mut quote = at;
    if ['b', 'c'].contains(&at_or(quote)) && !after_word {
        quote += 1;
    }
    if at_or(quote) == 'r' && !after_word {
        let hashes = characters[quote + 1..].iter().take_while(|c| **c == '#').count();
        if at_or(quote + 1 + hashes) == '"' {
            let mut end = quote + 2 + hashes;
            while end < characters.len() {
                if at_or(end) == '"' && (1..=hashes).all(|ahead| at_or(end + ahead) == '#') {
                    return Some(end + 1 + hashes);
                }
                end += 1;
            }
            return Some(end);
        }
    }
    match at_or(quote) {
        '"' => Some(after_quoted(characters, quote, '"')),
        '\'' if at_or(quote + 1) == '\\' || at_or(quote + 2) == '\'' => Some(after_quoted(characters, quote, '\'')),
        _ => None,
    }
}

/// Returns the position after the closing quote. A backslash escapes the next character.
fn after_quoted(characters: &[char], quote: usize, closing: char) -> usize {
    let mut at = quote + 1;
    while at < characters.len() {
        match characters[at] {
            '\\' => at += 2,
            c if c == closing => return at + 1,
            _ => at += 1,
        }
    }
    characters.len()
}
