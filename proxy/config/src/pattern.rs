//! The key `also_serve`, with which one section serves further databases of its PostgreSQL server.
//!
//! Its value is a pattern such as `shop_*`. Each database that matches gets a copy of the `[[database]]` section, under a
//! resource name of its own.

use super::Database;
use sha2::{Digest, Sha256};

/// The longest resource name.
const MAX_NAME: usize = 64;
/// The hexadecimal digits that keep two shortened names apart.
const HASH_DIGITS: usize = 8;

impl Database {
    /// Whether `also_serve` matches a database of this section's server.
    pub fn also_serves(&self, database: &str) -> bool {
        self.also_serve.as_deref().is_some_and(|pattern| matches(pattern, database))
    }

    /// A section for each database that `also_serve` matches. `names` lists the server's databases. One that is among the `known`
    /// sections already is left out.
    pub fn matched_sections(&self, names: &[String], known: &[Self]) -> Result<Vec<Self>, String> {
        let own = self.account()?;
        let mut taken = Vec::new();
        for other in known {
            let account = other.account()?;
            if account.host == own.host && account.port == own.port {
                taken.push(account.database);
            }
        }
        let matching = names.iter().filter(|name| self.also_serves(name) && !taken.contains(name));
        Ok(matching.map(|name| self.for_database(name)).collect())
    }

    fn for_database(&self, database: &str) -> Self {
        let mut section = self.clone();
        section.name = resource_name(&self.name, database);
        section.also_serve = None;
        section.matched_database = Some(database.to_owned());
        section
    }
}

/// Whether a name fits a pattern in which `*` stands for any text.
fn matches(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = name.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}

/// `SECTION-DATABASE`, made into a valid resource name. The database records it, so this function must never change.
fn resource_name(section: &str, database: &str) -> String {
    let whole = format!("{section}-{database}");
    let plain = whole.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
    if plain == whole && plain.len() <= MAX_NAME {
        return plain;
    }

    // The name has lost characters or is too long, so a hash of the whole name keeps it unique.
    let hash = format!("{:x}", Sha256::digest(&whole));
    format!("{}-{}", &plain[..plain.len().min(MAX_NAME - HASH_DIGITS - 1)], &hash[..HASH_DIGITS])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_text() {
        for (pattern, name) in
            [("*", "a"), ("t_*", "t_"), ("t_*_eu", "t_1_eu"), ("*a*b", "xaxb"), ("shop", "shop")]
        {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [("t_*", "tx1"), ("a*a", "a"), ("*a*b", "bxa"), ("shop", "shops")] {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn resource_names_are_valid_and_stay_apart() {
        assert_eq!(resource_name("eu", "tenant_7"), "eu-tenant_7");
        assert_eq!(resource_name("eu", "a.b"), "eu-a_b-d73afa17");
        assert_ne!(resource_name("eu", "a.b"), resource_name("eu", "aéb"));
        assert_eq!(resource_name("eu", &"x".repeat(63)).len(), MAX_NAME);
    }
}
