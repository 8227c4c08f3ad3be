//! The spellings of true and false.

const TRUE: [&str; 6] = ["true", "t", "yes", "y", "on", "1"];
const FALSE: [&str; 6] = ["false", "f", "no", "n", "off", "0"];

/// Parses a boolean such as `true`, `Yes`, `off` or `0`.
pub fn parse_bool(text: &str) -> Result<bool, &'static str> {
    let is_one_of = |names: [&str; 6]| names.iter().any(|name| name.eq_ignore_ascii_case(text.trim()));
    if is_one_of(TRUE) {
        Ok(true)
    } else if is_one_of(FALSE) {
        Ok(false)
    } else {
        Err("must be true or false")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_spellings_are_accepted() {
        assert_eq!(["True", "1", "YES", "on\r"].map(parse_bool), [Ok(true); 4]);
        assert_eq!(["FALSE", "0", "no", "Off"].map(parse_bool), [Ok(false); 4]);
        assert!(["", "2", "maybe"].map(parse_bool).iter().all(Result::is_err));
    }
}
