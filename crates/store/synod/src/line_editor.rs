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

use crate::words::{SyntaxError, quote, split_commands};

const MAX_HISTORY_ENTRIES: usize = 1000;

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
        editor.set_helper(Some(ShellHelper { commands }));

        let history = history.or_else(default_history_file);
        // The editor restricts the file's permissions, which it must not do to /dev/null.
        let history = history.filter(|path| path.is_file() || !path.exists());
        if let Some(path) = &history {
            // The file may not exist yet. `read` reports write errors later.
            if let Some(dir) = path.parent() {
                let _ = std::fs::create_dir_all(dir);
            }
            let _ = editor.load_history(path);
        }
        Ok(Self { editor, history })
    }

    /// Blocks until the user has entered one or more complete commands.
    pub(crate) fn read(&mut self) -> Result<String> {
        let text = self.editor.readline("synod> ")?;
        if let Some(path) = &self.history
            && let Err(error) = self.editor.append_history(path)
        {
            eprintln!("cannot save the history ({error}): choose another --history-file");
            self.history = None;
        }
        Ok(text)
    }
}

/// Returns the history file in the user's state directory.
fn default_history_file() -> Option<PathBuf> {
    let dir_in = |name| std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let state_dir = match dir_in("XDG_STATE_HOME") {
        Some(dir) => dir,
        None => dir_in("HOME")?.join(".local/state"),
    };
    Some(state_dir.join("synod/history"))
}

/// Completes commands, and other words from keys in the history.
struct ShellHelper {
    /// The names of the commands, such as `shard move`.
    commands: Vec<String>,
}

impl Helper for ShellHelper {}

impl Highlighter for ShellHelper {}

impl Hinter for ShellHelper {
    type Hint = String;
}

impl Validator for ShellHelper {
    fn validate(&self, context: &mut ValidationContext<'_>) -> Result<ValidationResult> {
        match split_commands(context.input()) {
            Err(SyntaxError::Incomplete) => Ok(ValidationResult::Incomplete),
            // The shell reports any other error.
            _ => Ok(ValidationResult::Valid(None)),
        }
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
        let prefix = line.rsplit(' ').next().unwrap_or_default();
        let before = &line[..line.len() - prefix.len()];

        // The words that can follow `before` in the name of a command, or else the known keys.
        let mut words: BTreeSet<_> = self
            .commands
            .iter()
            .filter_map(|name| name.strip_prefix(before))
            .filter(|rest| !rest.contains(' '))
            .map(|word| format!("{word} "))
            .collect();
        if words.is_empty() {
            words.extend((0..cx.history().len()).filter_map(|index| key_in_history(cx, index)));
        }

        let candidates = words.into_iter().filter(|word| word.starts_with(prefix)).collect();
        Ok((cursor - prefix.len(), candidates))
    }
}

/// Returns the second word of a history entry, quoted. In most commands that word is a key.
fn key_in_history(cx: &Context<'_>, index: usize) -> Option<String> {
    let found = cx.history().get(index, SearchDirection::Forward).ok()??;
    let commands = split_commands(&found.entry).ok()?;
    Some(quote(commands.first()?.get(1)?))
}
