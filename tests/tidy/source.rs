//! Extracts the imported paths and the module declarations from a Rust file. This only needs a tokenizer, not a full
//! parser. Comments and literals are ignored.

/// A path referenced in a source file. Each leaf of a `use` tree is a separate path.
pub(crate) struct UsedPath {
    /// The 1-based line number.
    pub(crate) line: usize,
    /// The segments, such as `["crate", "model", "Id"]`. A glob ends with `*`.
    pub(crate) path: Vec<String>,
    /// True if the path is in a `use` with a visibility.
    pub(crate) is_export: bool,
    /// The enclosing inline modules, outermost first.
    pub(crate) parent_modules: Vec<String>,
}

/// A `mod name;` declaration.
pub(crate) struct ModuleDeclaration {
    /// The name of the module.
    pub(crate) name: String,
    /// The value of the `#[path]` attribute, if any.
    pub(crate) path_attribute: Option<String>,
    /// The enclosing inline modules, outermost first.
    pub(crate) parent_modules: Vec<String>,
}

/// The imports and module declarations of one file.
#[derive(Default)]
pub(crate) struct Source {
    /// All paths with more than one segment, and all leaves of `use` trees.
    pub(crate) uses: Vec<UsedPath>,
    /// The modules that are declared here and defined in other files.
    pub(crate) modules: Vec<ModuleDeclaration>,
}

#[derive(Clone, Debug, PartialEq)]
enum TokenKind {
    Word,
    Literal,
    Punct,
}

#[derive(Clone, Debug)]
struct Token {
    kind: TokenKind,
    text: String,
    line: usize,
}

impl Source {
    /// Parses the text of a file.
    pub(crate) fn parse(text: &str) -> Self {
        let tokens = tokenize(text);
        let mut parser = Parser {
            tokens: &tokens,
            pos: 0,
            depth: 0,
            parent_modules: Vec::new(),
            path_attribute: None,
        };
        let mut source = Self::default();
        while parser.pos < tokens.len() {
            parser.parse_next(&mut source);
        }
        source
    }
}

struct Parser<'a> {
    tokens: &'a [Token],
    pos: usize,
    depth: usize,
    /// The enclosing inline modules, each with the brace depth of its body.
    parent_modules: Vec<(String, usize)>,
    path_attribute: Option<String>,
}

impl Parser<'_> {
    fn text(&self, pos: usize) -> &str {
        self.tokens.get(pos).map_or("", |token| token.text.as_str())
    }

    fn is_word(&self, pos: usize) -> bool {
        self.tokens.get(pos).is_some_and(|token| token.kind == TokenKind::Word)
    }

    fn parent_module_names(&self) -> Vec<String> {
        self.parent_modules.iter().map(|(name, _)| name.clone()).collect()
    }

    /// Parses the next item, or skips one token.
    fn parse_next(&mut self, source: &mut Source) {
        let token = &self.tokens[self.pos];
        match token.text.as_str() {
            "{" if token.kind == TokenKind::Punct => self.depth += 1,
            "}" if token.kind == TokenKind::Punct => {
                self.depth = self.depth.saturating_sub(1);
                self.parent_modules.retain(|(_, depth)| *depth <= self.depth);
            }
            "#" if token.kind == TokenKind::Punct => return self.parse_attribute(),
            "mod" if self.is_word(self.pos + 1) => return self.parse_module(source),
            "use" if token.kind == TokenKind::Word => {
                let is_export = self.pos > 0 && ["pub", ")"].contains(&self.text(self.pos - 1));
                let first = source.uses.len();
                self.pos += 1;
                if self.text(self.pos) == "::" {
                    self.pos += 1;
                }
                self.parse_path(Vec::new(), true, source);
                return source.uses[first..]
                    .iter_mut()
                    .for_each(|used| used.is_export = is_export);
            }
            _ if token.kind == TokenKind::Word => {
                let starts_path = self.pos == 0 || ![".", "::"].contains(&self.text(self.pos - 1));
                let is_visibility = self.pos > 1 && self.text(self.pos - 2) == "(" && self.text(self.pos - 1) == "in";
                if starts_path && !is_visibility && self.text(self.pos + 1) == "::" {
                    return self.parse_path(Vec::new(), false, source);
                }
            }
            _ => {}
        }
        self.pos += 1;
    }

    /// Parses `mod name;` or `mod name {`.
    fn parse_module(&mut self, source: &mut Source) {
        let name = self.text(self.pos + 1).to_owned();
        match self.text(self.pos + 2) {
            ";" => {
                let parent_modules = self.parent_module_names();
                source.modules.push(ModuleDeclaration {
                    name,
                    path_attribute: self.path_attribute.take(),
                    parent_modules,
                });
            }
            "{" => {
                self.depth += 1;
                self.parent_modules.push((name, self.depth));
            }
            _ => {}
        }
        self.pos += 3;
    }

    /// Parses a path. In a `use`, it may also be a tree, such as `a::{b, c::*}`, or a renamed import.
    fn parse_path(&mut self, mut path: Vec<String>, is_use: bool, source: &mut Source) {
        let line = self.tokens.get(self.pos).map_or(0, |token| token.line);
        loop {
            let word = self.text(self.pos).to_owned();
            if is_use && word == "{" {
                self.pos += 1;
                while self.pos < self.tokens.len() && self.text(self.pos) != "}" {
                    let start = self.pos;
                    if self.text(self.pos) != "," {
                        self.parse_path(path.clone(), true, source);
                    }
                    // Skip any unexpected token, so that the loop always makes progress.
                    self.pos += usize::from(self.pos == start);
                }
                self.pos += 1;
                return;
            }
            if !(self.is_word(self.pos) || is_use && word == "*") {
                break;
            }
            path.push(word);
            self.pos += 1;
            if self.text(self.pos) != "::" {
                break;
            }
            self.pos += 1;
        }
        if is_use && self.text(self.pos) == "as" {
            self.pos += 2;
        }
        // `a::{self}` imports `a`.
        if path.len() > 1 && path.last().is_some_and(|last| last == "self") {
            path.pop();
        }
        if path.is_empty() {
            self.pos += 1;
        } else {
            source.uses.push(UsedPath {
                line,
                path,
                is_export: false,
                parent_modules: self.parent_module_names(),
            });
        }
    }

    /// Parses `#[…]` or `#![…]`.
    fn parse_attribute(&mut self) {
        self.pos += 1;
        if self.text(self.pos) == "!" {
            self.pos += 1;
        }
        if self.text(self.pos) != "[" {
            return;
        }
        let start = self.pos;
        let mut nesting = 0_usize;
        while self.pos < self.tokens.len() {
            match self.text(self.pos) {
                "[" => nesting += 1,
                "]" => nesting -= 1,
                _ => {}
            }
            self.pos += 1;
            if nesting == 0 {
                break;
            }
        }
        let inner = &self.tokens[start..self.pos];
        if inner.get(1).is_some_and(|token| token.text == "path") {
            self.path_attribute = inner
                .iter()
                .find(|token| token.kind == TokenKind::Literal)
                .map(|token| token.text.clone());
        }
    }
}

/// Tokenizes Rust source, dropping comments. Each string or character literal becomes a single token.
fn tokenize(text: &str) -> Vec<Token> {
    let characters: Vec<char> = text.chars().collect();
    let mut tokens = Vec::new();
    let (mut pos, mut line) = (0, 1);
    while pos < characters.len() {
        let start = pos;
        let character = characters[pos];
        let next = characters.get(pos + 1).copied().unwrap_or(' ');
        let mut token = None;
        if character == '/' && next == '/' {
            pos = position_of(&characters, pos, |c| c == '\n');
        } else if character == '/' && next == '*' {
            pos = block_comment_end(&characters, pos);
        } else if let Some(end) = literal_end(&characters, pos) {
            pos = end;
            let literal: String = characters[start..end].iter().collect();
            token = Some((TokenKind::Literal, literal.trim_matches('"').to_owned()));
        } else if character.is_alphanumeric() || character == '_' {
            pos = position_of(&characters, pos, |c| !(c.is_alphanumeric() || c == '_'));
            token = Some((TokenKind::Word, characters[start..pos].iter().collect()));
        } else if character == ':' && next == ':' {
            pos += 2;
            token = Some((TokenKind::Punct, "::".to_owned()));
        } else {
            pos += 1;
            if !character.is_whitespace() {
                token = Some((TokenKind::Punct, character.to_string()));
            }
        }
        if let Some((kind, text)) = token {
            tokens.push(Token { kind, text, line });
        }
        line += characters[start..pos].iter().filter(|c| **c == '\n').count();
    }
    tokens
}

/// Returns the index of the first character at or after `pos` that matches `predicate`, or the input length if none
/// does.
fn position_of(characters: &[char], pos: usize, predicate: impl Fn(char) -> bool) -> usize {
    characters[pos..]
        .iter()
        .position(|c| predicate(*c))
        .map_or(characters.len(), |offset| pos + offset)
}

/// Returns the position after a block comment. Block comments can be nested.
fn block_comment_end(characters: &[char], mut pos: usize) -> usize {
    let mut nesting = 0_usize;
    while pos < characters.len() {
        match (characters[pos], characters.get(pos + 1)) {
            ('/', Some('*')) => {
                nesting += 1;
                pos += 2;
            }
            ('*', Some('/')) => {
                nesting -= 1;
                pos += 2;
            }
            _ => pos += 1,
        }
        if nesting == 0 {
            break;
        }
    }
    pos
}

/// Returns the end of the string or character literal that starts at `pos`, if any. Handles raw, byte and C strings,
/// and doesn't mistake lifetimes for character literals.
fn literal_end(characters: &[char], pos: usize) -> Option<usize> {
    let char_at = |pos: usize| characters.get(pos).copied().unwrap_or(' ');
    let after_word = pos > 0 && (char_at(pos - 1).is_alphanumeric() || char_at(pos - 1) == '_');
    let mut quote = pos;
    if ['b', 'c'].contains(&char_at(quote)) && !after_word {
        quote += 1;
    }
    if char_at(quote) == 'r' && !after_word {
        let hashes = characters[quote + 1..].iter().take_while(|c| **c == '#').count();
        if char_at(quote + 1 + hashes) == '"' {
            let mut end = quote + 2 + hashes;
            while end < characters.len() {
                if char_at(end) == '"' && (1..=hashes).all(|offset| char_at(end + offset) == '#') {
                    return Some(end + 1 + hashes);
                }
                end += 1;
            }
            return Some(end);
        }
    }
    match char_at(quote) {
        '"' => Some(quoted_literal_end(characters, quote, '"')),
        '\'' if char_at(quote + 1) == '\\' || char_at(quote + 2) == '\'' => {
            Some(quoted_literal_end(characters, quote, '\''))
        }
        _ => None,
    }
}

/// Returns the position after the closing quote. A backslash escapes the next character.
fn quoted_literal_end(characters: &[char], quote: usize, closing: char) -> usize {
    let mut pos = quote + 1;
    while pos < characters.len() {
        match characters[pos] {
            '\\' => pos += 2,
            c if c == closing => return pos + 1,
            _ => pos += 1,
        }
    }
    characters.len()
}
