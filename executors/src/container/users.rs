//! Looks up a container's user in its image, as "Config.User" in the OCI image specification's rules for conversion
//! requires. See passwd(5) and group(5).

use berth_shim::Owner;
use berth_shim::image::{ImageConfig, UserDatabases};

use super::Error;
use crate::executor::Launch;

/// The user that a container starts as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ImageUser {
    pub(crate) owner: Owner,
    /// Includes the primary group.
    pub(crate) groups: Vec<u32>,
    pub(crate) home: String,
}

struct Account<'a> {
    name: &'a str,
    owner: Owner,
    home: &'a str,
}

struct Group<'a> {
    name: &'a str,
    id: u32,
    members: &'a str,
}

/// Returns the task's or the image's user, in the syntax of `docker run --user`.
pub(crate) fn requested(launch: &Launch, image: &ImageConfig) -> String {
    match launch.params.security.user {
        Some(id) => id.to_string(),
        None => image.user.clone(),
    }
}

impl ImageUser {
    /// Looks up `USER` or `USER:GROUP`. A number needs no entry in the image, and an empty user is root.
    pub(crate) fn look_up(requested: &str, databases: &UserDatabases) -> Result<ImageUser, Error> {
        let (user, group) = requested.split_once(':').unwrap_or((requested, ""));
        let unknown = |name: &str, file| Error::UnknownName { name: name.to_owned(), file };

        let mut accounts = databases.passwd.lines().filter_map(parse_account);
        let number = if user.is_empty() { Ok(0) } else { user.parse() };
        let account = match number {
            Ok(id) => {
                let unlisted = Account { name: "", owner: Owner { user: id, group: 0 }, home: "" };
                accounts.find(|account| account.owner.user == id).unwrap_or(unlisted)
            }
            Err(_) => {
                accounts.find(|account| account.name == user).ok_or_else(|| unknown(user, "/etc/passwd"))?
            }
        };

        // A user belongs to further groups only if no group was requested.
        let mut listed = databases.group.lines().filter_map(parse_group);
        let mut owner = account.owner;
        let mut groups = Vec::new();
        if let Ok(id) = group.parse() {
            owner.group = id;
        } else if !group.is_empty() {
            owner.group =
                listed.find(|entry| entry.name == group).ok_or_else(|| unknown(group, "/etc/group"))?.id;
        } else if !account.name.is_empty() {
            let joined = listed.filter(|entry| entry.members.split(',').any(|member| member == account.name));
            groups.extend(joined.map(|entry| entry.id));
        }
        groups.push(owner.group);
        groups.sort_unstable();
        groups.dedup();

        let home = if account.home.is_empty() { "/" } else { account.home };
        Ok(ImageUser { owner, groups, home: home.to_owned() })
    }
}

/// Parses `NAME:PASSWORD:UID:GID:COMMENT:HOME:SHELL`.
fn parse_account(line: &str) -> Option<Account<'_>> {
    let mut fields = line.trim().split(':');
    let name = fields.next()?;
    let owner = Owner { user: fields.nth(1)?.parse().ok()?, group: fields.next()?.parse().ok()? };
    Some(Account { name, owner, home: fields.nth(1).unwrap_or_default() })
}

/// Parses `NAME:PASSWORD:GID:MEMBERS`.
fn parse_group(line: &str) -> Option<Group<'_>> {
    let mut fields = line.trim().split(':');
    Some(Group {
        name: fields.next()?,
        id: fields.nth(1)?.parse().ok()?,
        members: fields.next().unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\n# comment\napp:x:1000:100::/home/app:/bin/sh\n";
    const GROUP: &str = "root:x:0:\nusers:x:100:\nvideo:x:44:other,app\n";

    #[test]
    fn looks_up_every_form_of_user() {
        let databases = UserDatabases { passwd: PASSWD.to_owned(), group: GROUP.to_owned() };
        for (requested, expected) in [
            ("", "0:0 [0] /root"),
            ("app", "1000:100 [44, 100] /home/app"),
            ("1000", "1000:100 [44, 100] /home/app"),
            ("app:video", "1000:44 [44] /home/app"),
            ("app:7", "1000:7 [7] /home/app"),
            ("1001", "1001:0 [0] /"),
        ] {
            let ImageUser { owner, groups, home } = ImageUser::look_up(requested, &databases).unwrap();
            assert_eq!(format!("{}:{} {groups:?} {home}", owner.user, owner.group), expected);
        }
        for requested in ["absent", "app:absent", "-1"] {
            ImageUser::look_up(requested, &databases).unwrap_err();
        }
    }

    #[test]
    fn hostile_user_databases_are_safe() {
        berth_fuzz::check_parser(&[PASSWD], |text| {
            ImageUser::look_up("app", &UserDatabases { passwd: text.to_owned(), group: text.to_owned() })
                .is_ok()
        });
    }
}
