//! The program behind `scripts/faults` and `scripts/simulate`.

fn main() -> std::process::ExitCode {
    roster_faults::main()
}
