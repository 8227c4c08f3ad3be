//! The rules for values that apply to every option of every command.

use std::{any::TypeId, env, ffi::OsStr};

use clap::{
    Arg, Command,
    builder::{PossibleValue, TypedValueParser},
};
use roster_api::input::boolean::parse_bool;

/// The variables that are an error if empty. Without them, a node would form a cluster of its own.
const NEVER_EMPTY: [&str; 2] = ["ROSTER_JOIN", "ROSTER_INITIAL_CLUSTER"];

/// Makes a command and its subcommands treat empty variables as unset, ignore the case of enums, and accept all
/// spellings of booleans.
pub fn apply(command: Command) -> Command {
    command.mut_args(apply_to_option).mut_subcommands(apply)
}

fn apply_to_option(mut option: Arg) -> Arg {
    if option.get_env().is_some_and(counts_as_unset) {
        option = option.env(None);
    }
    if option.get_value_parser().type_id() == TypeId::of::<bool>() {
        option.value_parser(BoolParser)
    } else if option.get_possible_values().is_empty() {
        option
    } else {
        option.ignore_case(true)
    }
}

fn counts_as_unset(variable: &OsStr) -> bool {
    env::var_os(variable).is_some_and(|value| value.is_empty()) && NEVER_EMPTY.iter().all(|name| variable != *name)
}

#[derive(Clone)]
struct BoolParser;

impl TypedValueParser for BoolParser {
    type Value = bool;

    fn parse_ref(&self, command: &Command, option: Option<&Arg>, value: &OsStr) -> Result<bool, clap::Error> {
        parse_bool.parse_ref(command, option, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(["true", "false"].into_iter().map(PossibleValue::new)))
    }
}
