//! Makes the calls of [`FileSystem`] that arrive on standard input. The suites drive the library through this program,
//! so that `xtask` links no client, and so that they can kill it.
//!
//! The only argument is a mount's configuration file. Each request and each reply is a line of JSON, `[MESSAGE, N]`,
//! followed by N bytes of data. A request's message is a [`Call`]; a reply's is `{"Ok": VALUE}` or `{"Err": [ERRNO, TEXT]}`.

mod call;
mod session;

use std::io::{self, BufRead as _, Read as _, Write as _};

use mooseng_client::{ClientError, FileSystem};
use serde_json::json;

use self::call::Call;
use self::session::Session;

fn main() -> io::Result<()> {
    mooseng_env::daemon::start_logging(false);
    let config =
        std::env::args_os().nth(1).ok_or_else(|| io::Error::other("usage: mooseng-script CONFIG"))?;
    let mut session = Session::new(FileSystem::connect(config)?);
    let (mut input, mut output) = (io::stdin().lock(), io::stdout().lock());
    loop {
        let (mut line, mut data) = (String::new(), Vec::new());
        if input.read_line(&mut line)? == 0 {
            return session.close();
        }
        let (call, length): (Call, u64) = serde_json::from_str(&line)?;
        input.by_ref().take(length).read_to_end(&mut data)?;
        let result = session.execute(call, &data).map_err(|error| (errno(&error), error.to_string()));
        writeln!(output, "{}", json!([result, session.output.len()]))?;
        output.write_all(&std::mem::take(&mut session.output))?;
        output.flush()?;
    }
}

fn errno(error: &io::Error) -> Option<i32> {
    error.raw_os_error().or_else(|| error.get_ref()?.downcast_ref().map(ClientError::errno))
}
