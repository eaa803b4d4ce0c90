//! The shell's line editor: history, completion, and quotes that span lines.

use std::{collections::BTreeSet, path::PathBuf};

use rustyline::{
    Behavior, CompletionType, Config, Context, Editor, Helper, Result,
    completion::Completer,
    highlight::Highlighter,
    hint::Hinter,
    history::{FileHistory, SearchDirection},
    validate::{ValidationContext, ValidationResult, Validator},
};

const MAX_HISTORY_ENTRIES: usize = 1000;

/// Splits text into commands, and each command into words, as a POSIX shell does.
///
/// Returns `None` if the text ends inside quotes or with a backslash.
pub(crate) fn split_commands(text: &str) -> Option<Vec<Vec<String>>> {
    let mut pending = String::new();
    let commands = text.split_inclusive('\n').filter_map(|line| add_line(&mut pending, line));
    let commands = commands.filter(|words| !words.is_empty()).collect();
    pending.is_empty().then_some(commands)
}

/// Appends a line to the incomplete command in `pending`. Returns the command's words once it is
/// complete.
pub(crate) fn add_line(pending: &mut String, line: &str) -> Option<Vec<String>> {
    let text = line.lines().next().unwrap_or_default();
    pending.push_str(text);
    let words = shlex::split(pending);
    if words.is_some() {
        pending.clear();
    } else if pending.strip_suffix('\\').and_then(shlex::split).is_some() {
        // `shlex` would parse a line continuation between two spaces as an empty word.
        pending.pop();
    } else {
        pending.push_str(&line[text.len()..]);
    }
    words
}

pub(crate) struct LineEditor {
    editor: Editor<ShellHelper, FileHistory>,
    history: Option<PathBuf>,
}

impl LineEditor {
    /// Opens the terminal. The history is in the user's state directory unless `history` is given.
    pub(crate) fn open(history: Option<PathBuf>, commands: Vec<String>) -> Result<Self> {
        let config = Config::builder()
            .max_history_size(MAX_HISTORY_ENTRIES)?
            .history_ignore_space(true)
            .auto_add_history(true)
            .completion_type(CompletionType::List)
            // The prompt stays on the terminal when results are piped elsewhere.
            .behavior(Behavior::PreferTerm);
        let mut editor = Editor::with_config(config.build())?;
        editor.set_helper(Some(ShellHelper(commands)));
        let dir = |name| std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
        let state_dir = dir("XDG_STATE_HOME").or_else(|| Some(dir("HOME")?.join(".local/state")));
        let history = history.or(state_dir.map(|state_dir| state_dir.join("synod/history")));
        // The editor restricts the file's permissions, which it must not do to /dev/null.
        let history = history.filter(|path| path.is_file() || !path.exists());
        if let Some(path) = &history {
            // The file may not exist yet. `read` reports write errors later.
            path.parent().map(std::fs::create_dir_all);
            let _ = editor.load_history(path);
        }
        Ok(Self { editor, history })
    }

    /// Blocks until the user has entered one or more complete commands.
    pub(crate) fn read(&mut self) -> Result<String> {
        let text = self.editor.readline("synod> ")?;
        if let Some(Err(error)) = self.history.as_ref().map(|path| self.editor.append_history(path))
        {
            eprintln!("cannot save the history ({error}): choose another --history-file");
            self.history = None;
        }
        Ok(text)
    }
}

/// Completes these commands, such as `shard move`, and other words from keys in the history.
struct ShellHelper(Vec<String>);

impl Helper for ShellHelper {}

impl Highlighter for ShellHelper {}

impl Hinter for ShellHelper {
    type Hint = String;
}

impl Validator for ShellHelper {
    fn validate(&self, context: &mut ValidationContext<'_>) -> Result<ValidationResult> {
        Ok(split_commands(context.input())
            .map_or(ValidationResult::Incomplete, |_| ValidationResult::Valid(None)))
    }
}

impl Completer for ShellHelper {
    type Candidate = String;

    fn complete(
        &self,
        text: &str,
        cursor: usize,
        cx: &Context<'_>,
    ) -> Result<(usize, Vec<String>)> {
        let line = text[..cursor].rsplit('\n').next().unwrap_or_default().trim_start();
        // The second word of a history entry, which is a key in most commands.
        let key_in_entry = |index| {
            let found = cx.history().get(index, SearchDirection::Forward).ok()??;
            Some(shlex::try_quote(shlex::split(&found.entry)?.get(1)?).ok()?.into_owned())
        };
        let prefix = line.rsplit(' ').next().unwrap_or_default();
        let before = &line[..line.len() - prefix.len()];
        let names = self.0.iter().filter_map(|name| name.strip_prefix(before));
        let names = names.filter(|name| !name.contains(' ')).map(|name| format!("{name} "));
        let mut words = BTreeSet::from_iter(names);
        if words.is_empty() {
            words.extend((0..cx.history().len()).filter_map(key_in_entry));
        }
        Ok((
            cursor - prefix.len(),
            words.into_iter().filter(|word| word.starts_with(prefix)).collect(),
        ))
    }
}
