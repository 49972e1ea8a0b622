//! The parsers for a member's identity file, its name and its advertised addresses.

use raft_kv_formats::node_config::{
    check_addr, check_client_url, check_name, format, is_node_file_intact, parse,
};

/// The beginning of the file's last line.
const CHECKSUM: &str = "checksum = ";

/// The fuzz target.
pub fn node_file(bytes: &[u8]) {
    let is_intact = is_node_file_intact(bytes);
    let Ok(text) = std::str::from_utf8(bytes) else {
        assert!(!is_intact, "invalid UTF-8 was accepted");
        return;
    };

    assert!(is_intact || parse(text).is_err(), "an incomplete file was parsed");
    // The parser accepts CRLF line endings but does not write them, so there is no round trip.
    if text.contains('\r') {
        return;
    }

    // Append a correct checksum, so that the parser gets as far as the content.
    let sealed = format!("{text}{CHECKSUM}{:08x}\n", crc32c::crc32c(bytes));
    if !text.contains(CHECKSUM)
        && let Ok(node) = parse(&sealed)
    {
        assert_eq!(parse(&format(&node)).as_ref(), Ok(&node), "a written file reads back");
    }

    if check_name(text).is_ok() {
        assert!(!text.is_empty() && !text.contains(['/', ' ', '\n']), "a name is one word");
    }

    let addr = check_addr(text).is_ok();
    assert!(!addr || text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok()));
    if let Some(rest) = text.strip_prefix("https://") {
        assert_eq!(check_client_url(text).is_ok(), check_addr(rest).is_ok());
    }
}

/// A file without its last line, the complete file, a name and addresses.
pub fn seeds() -> Vec<Vec<u8>> {
    let file = "format = 1\n\
                cluster = 0000000000000007\n\
                node = 0000000000000009\n\
                name = m1\n\
                listen = 127.0.0.1:2380\n\
                advertise = host:2380\n\
                client = [::]:2379 host:2379\n\
                member = 0000000000000009 host:2380\n";
    let complete_file = format!("{file}{CHECKSUM}{:08x}\n", crc32c::crc32c(file.as_bytes()));
    [file, &complete_file, "m-1", "host:2380", "https://[::1]:2379"]
        .map(|text| text.as_bytes().to_vec())
        .to_vec()
}
