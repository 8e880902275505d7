//! Writes to a file for an event loop. A Python thread would need the interpreter lock before and after each write, and that takes
//! as long as a fast disk.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use pyo3::prelude::*;

/// The code for an error that has none from the system.
const EIO: i32 = 5;

fn write_synced(path: &Path, data: &[u8], offset: u64) -> i32 {
    let written = File::options().write(true).open(path).and_then(|file| {
        file.write_all_at(data, offset)?;
        file.sync_data()
    });
    written.map_or_else(|error| error.raw_os_error().unwrap_or(EIO), |()| 0)
}

/// Writes to an existing file, and waits for the disk. A result is 0 or an `errno`. Its thread ends with the object.
#[pyclass(frozen, module = "meshfold._native")]
pub(crate) struct FileWriter {
    path: PathBuf,
    writes: SyncSender<(Vec<u8>, u64)>,
    results: UnixStream,
}

#[pymethods]
impl FileWriter {
    #[new]
    fn new(path: PathBuf) -> io::Result<Self> {
        let (writes, waiting) = mpsc::sync_channel::<(Vec<u8>, u64)>(1);
        let (results, mut report) = UnixStream::pair()?;
        let file = path.clone();
        thread::Builder::new()
            .name("meshfold-write".into())
            .spawn(move || {
                waiting.iter().try_for_each(|(data, offset)| {
                    report.write_all(&write_synced(&file, &data, offset).to_ne_bytes())
                })
            })?;
        Ok(Self {
            path,
            writes,
            results,
        })
    }

    /// Write in the calling thread, and return the result.
    fn write(&self, py: Python<'_>, data: &[u8], offset: u64) -> i32 {
        py.detach(|| write_synced(&self.path, data, offset))
    }

    /// Begin to write in the background. Take the result before the next call.
    fn start(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.writes
            .try_send((data.to_vec(), offset))
            .map_err(io::Error::other)
    }

    /// Return a descriptor that is readable while a result waits.
    fn fileno(&self) -> RawFd {
        self.results.as_raw_fd()
    }

    /// Take the result of `start`. Call it only when `fileno` is readable.
    fn result(&self) -> io::Result<i32> {
        let mut code = [0; 4];
        (&self.results).read_exact(&mut code)?;
        Ok(i32::from_ne_bytes(code))
    }
}
