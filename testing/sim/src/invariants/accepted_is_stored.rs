//! Accepted data is stored, or its loss is reported; and an outage or a pause alone loses nothing.

/// The outcome of a file that one client wrote without a sync, and closed.
#[derive(Debug)]
pub(crate) struct Recording<'a> {
    /// What `write` accepted.
    pub(crate) accepted: &'a [u8],
    /// The error that `close` reported.
    pub(crate) reported: Option<String>,
    /// The content of each copy afterwards.
    pub(crate) stored: &'a [(String, Vec<u8>)],
    /// Something happened that justifies a reported loss.
    pub(crate) may_lose: bool,
}

/// Returns the violation, if any.
pub(crate) fn accepted_is_stored(recording: &Recording<'_>) -> Option<String> {
    let Recording { accepted, reported, stored, may_lose } = recording;
    let problem = match reported {
        Some(_) if *may_lose => return None,
        Some(error) => format!("data was lost without a conflict or a crash: {error}"),
        None if stored.is_empty() => "no copy can be read".to_owned(),
        None => {
            let (server, bytes) = stored.iter().find(|(_, bytes)| bytes != accepted)?;
            format!(
                "no error was reported, and {server:?} has {} other bytes for {}",
                bytes.len(),
                accepted.len()
            )
        }
    };
    Some(format!("accepted_is_stored: {problem}"))
}
