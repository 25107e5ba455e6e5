//! Reads `~/.ossutilconfig`. A file that exists but cannot be used is an error, because the mount
//! would otherwise go on with the role of its node.

use super::environment::variable;
use efc_common::Result;
use efc_common::source::{Secret, StaticKeys};
use efc_common::text_file::TextFile;
use reqsign_core::Env;

/// The fields that ask for keys which ossutil fetches itself.
const FETCHED: [&str; 5] = ["ramRoleArn", "roleArn", "oidcProviderArn", "credentialProcess", "credentialUri"];

/// The fields of the selected profile.
pub(super) struct Ossutil {
    file: TextFile,
    fields: Vec<(String, String)>,
}

impl Ossutil {
    /// Returns `None` if there is no such file, or if it is empty.
    pub(super) fn read(env: &impl Env) -> Result<Option<Ossutil>> {
        let path = variable(env, "OSSUTIL_CONFIG_FILE").map(Into::into);
        let path = path.or_else(|| Some(env.home_dir()?.join(".ossutilconfig")));
        let Some(file) = path.map(TextFile::if_present).transpose()?.flatten() else { return Ok(None) };
        // The parser would join a stray line with the next name.
        if let Some((number, _)) = file.lines()?.find(|(_, line)| !line.starts_with(['[', ';']) && !line.contains('='))
        {
            return Err(file.error_at(number, "write NAME=VALUE"));
        }
        let all = ini::Ini::load_from_str_noescape(file.text()?).map_err(|e| file.error_at(e.line, e.msg))?;
        // ossutil 2 calls the usual section `default`, and ossutil 1 calls it `Credentials`.
        let names = match variable(env, "OSSUTIL_PROFILE").filter(|name| name != "default") {
            Some(name) => vec![format!("profile {name}")],
            None => vec!["default".into(), "Credentials".into()],
        };
        let fields = match names.iter().find_map(|name| all.section(Some(name))) {
            Some(section) => section.iter().map(|(name, value)| (name.into(), value.into())).collect(),
            None if all.iter().all(|(_, section)| section.is_empty()) => return Ok(None),
            None => return Err(file.error(format!("it has no section [{}]", names.join("] or [")))),
        };
        Ok(Some(Ossutil { file, fields }))
    }

    pub(super) fn get(&self, field: &str) -> Option<String> {
        let found = self.fields.iter().find(|(name, value)| name.eq_ignore_ascii_case(field) && !value.is_empty());
        found.map(|(_, value)| value.clone())
    }

    /// Returns the profile's key, or `None` if it names no identity or the machine's role.
    pub(super) fn keys(&self) -> Result<Option<StaticKeys>> {
        let mode = self.get("mode").unwrap_or("AK".into());
        if mode.eq_ignore_ascii_case("EcsRamRole") {
            return Ok(None);
        }
        let is_plain = ["AK", "StsToken"].iter().any(|known| mode.eq_ignore_ascii_case(known));
        if !is_plain || FETCHED.iter().any(|field| self.get(field).is_some()) {
            return Err(self
                .file
                .error("EFC takes only an access key from this file; choose another way with secret="));
        }
        let token = Secret::new(self.get("stsToken").unwrap_or_default());
        match (self.get("accessKeyID"), self.get("accessKeySecret")) {
            (Some(id), Some(secret)) => Ok(Some(StaticKeys { id, secret: Secret::new(secret), token })),
            (None, None) => Ok(None),
            _ => Err(self.file.error("it needs both accessKeyID and accessKeySecret")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use reqsign_core::StaticEnv;

    fn key_id(text: &[u8]) -> Result<Option<String>> {
        let home = tempfile::tempdir().unwrap();
        std::fs::write(home.path().join(".ossutilconfig"), text).unwrap();
        let env = StaticEnv { home_dir: Some(home.path().into()), envs: Default::default() };
        Ok(Ossutil::read(&env)?.map(|file| file.keys()).transpose()?.flatten().map(|keys| keys.id))
    }

    #[test]
    fn a_file_gives_its_key_or_an_error() {
        let clean = "[Credentials]\naccessKeyID=a\naccessKeySecret=hush\n";
        for text in [format!("\u{feff}{clean}"), clean.replace('\n', " \r\n\r\n"), clean.trim_end().into()] {
            assert_eq!(key_id(text.as_bytes()).unwrap().as_deref(), Some("a"), "{text:?}");
        }
        for text in ["", "[default]\nregion=r\n", "[default]\nmode=EcsRamRole\n"] {
            assert_eq!(key_id(text.as_bytes()).unwrap(), None, "{text:?}");
        }
        for (text, cause) in [
            ([&b"# \xd1\xb5\xc1\xb7\n"[..], clean.as_bytes()].concat(), "line 1"),
            (format!("{clean}hush\n").into(), "line 4"),
            (clean.replace("Cred", "cred").into(), "no section"),
            (clean.replace("accessKeyID", "id").into(), "both"),
            (format!("{clean}mode=RamRoleArn\n").into(), "secret="),
        ] {
            assert!(
                key_id(&text).is_err_and(|e| e.message().contains(cause) && !e.message().contains("hush")),
                "{cause}"
            );
        }
    }
}
