//! The container image, as an archive in the OCI image layout. It has the binary and the libraries that it links.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::{Dist, digest, tree};
use crate::debian::Debian;
use crate::shell;

const PROGRAM: &str = "usr/bin/mooseng";
/// Debian's packages of those libraries, whose licences the image carries.
const LIBRARY_PACKAGES: [&str; 2] = ["libc6", "libgcc-s1"];

impl Dist<'_> {
    pub(crate) fn image(&self) -> Result<PathBuf> {
        let work = self.work_directory()?;
        let version = self.binary.version()?;
        let (files, layout, layer) = ["files", "layout", "layer"].map(|name| work.path().join(name)).into();
        self.stage_image(&files)?;
        pack(&files, &layer)?;
        let architecture = self.architecture().to_string();
        let config = json!({
            "architecture": architecture,
            "os": "linux",
            "config": { "Entrypoint": [format!("/{PROGRAM}")], "Env": ["PATH=/usr/bin"] },
            "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", digest(&fs::read(&layer)?))] },
        });
        shell::stdout(Command::new("gzip").arg(self.gzip_options()).arg(&layer))?;
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": media_type("manifest.v1+json"),
            "config": add_blob(&layout, "config.v1+json", config.to_string().as_bytes())?,
            "layers": [add_blob(&layout, "layer.v1.tar+gzip", &fs::read(layer.with_extension("gz"))?)?],
        });
        let mut entry = add_blob(&layout, "manifest.v1+json", manifest.to_string().as_bytes())?;
        entry["annotations"] = json!({ "org.opencontainers.image.ref.name": version });
        tree::write(
            &layout.join("index.json"),
            &json!({ "schemaVersion": 2, "manifests": [entry] }).to_string(),
        )?;
        tree::write(&layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)?;
        let image = self.output.join(format!("mooseng-{version}-{architecture}.oci.tar"));
        pack(&layout, &image).map(|()| image)
    }

    fn stage_image(&self, files: &Path) -> Result<()> {
        let documents = files.join("usr/share/doc/mooseng");
        self.binary.copy_stripped(&files.join(PROGRAM))?;
        tree::write(&files.join("etc/nsswitch.conf"), "hosts: files dns\n")?;
        tree::copy(&self.root.join("LICENSE"), &documents.join("copyright"))?;
        tree::stage_notices(self.root, self.architecture(), &documents)?;
        if self.architecture().is_native() {
            return self.stage_libraries(Path::new("/"), files);
        }
        // The toolchain's glibc gets no security updates.
        let work = self.work_directory()?;
        let system = work.path().join("debian");
        Debian::version_12(self.architecture()).unpack_packages(self.root, &LIBRARY_PACKAGES, &system)?;
        self.stage_libraries(&system, files)
    }

    /// Copies the binary's libraries and their licences from the root directory `system`.
    fn stage_libraries(&self, system: &Path, files: &Path) -> Result<()> {
        let multiarch = format!("lib/{}-linux-gnu", self.architecture().machine());
        let find = |name: &str| {
            let mut candidates =
                [&multiarch, "lib64", "lib"].into_iter().map(|lib| Path::new(lib).join(name));
            candidates.find(|path| system.join(path).exists()).with_context(|| format!("{name} is missing"))
        };
        for library in &self.binary.needs.libraries {
            let path = find(library)?;
            tree::copy(&system.join(&path), &files.join(&path))?;
        }
        if let Some(interpreter) = &self.binary.needs.interpreter {
            // Its own path may be an absolute link, which would lead out of `system`.
            let name = interpreter.rsplit('/').next().unwrap_or_default();
            tree::copy(&system.join(find(name)?), &files.join(interpreter.trim_start_matches('/')))?;
        }
        for package in LIBRARY_PACKAGES {
            let licence = Path::new("usr/share/doc").join(package).join("copyright");
            if system.join(&licence).exists() {
                tree::copy(&system.join(&licence), &files.join(&licence))?;
            } else {
                eprintln!(
                    "xtask: the image lacks the licence of {package}, because /{} is missing",
                    licence.display()
                );
            }
        }
        Ok(())
    }
}

fn media_type(kind: &str) -> String {
    format!("application/vnd.oci.image.{kind}")
}

/// Stores content under its digest, and returns its descriptor.
fn add_blob(layout: &Path, kind: &str, content: &[u8]) -> Result<Value> {
    let (blobs, name) = (layout.join("blobs/sha256"), digest(content));
    fs::create_dir_all(&blobs)?;
    fs::write(blobs.join(&name), content)?;
    Ok(json!({ "mediaType": media_type(kind), "digest": format!("sha256:{name}"), "size": content.len() }))
}

/// Archives the entries of a directory. The same files give the same bytes.
fn pack(directory: &Path, archive: &Path) -> Result<()> {
    tree::normalize_modes(directory)?;
    let mut names =
        fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect::<Result<Vec<_>>>()?;
    names.sort();
    let mut tar = Command::new("tar");
    tar.args([
        "--create",
        "--sort=name",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        "--mtime=@0",
        "--file",
    ]);
    shell::stdout(tar.arg(archive).args(names).current_dir(directory)).map(drop)
}
