//! The grammar of triggers, and what the manual promises for each form.

/// When writes must be accepted despite a trigger.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Support {
    Always,
    /// If the trigger would leave the existing rows unchanged.
    IfRowsConform,
    /// After the statements of `atone check --sql`.
    IfConverted,
    Never,
}

/// A form of trigger.
pub(crate) struct Trigger {
    /// The last part of its name. No label begins with another.
    pub label: &'static str,
    /// Its possible events, separated by ` | `.
    pub events: &'static str,
    /// Its possible bodies, separated by ` | `. `#` is the table's excluded history.
    pub bodies: &'static str,
    /// The column that it sets.
    pub column: Option<&'static str>,
    pub support: Support,
}

pub(crate) const TOUCH: &str = "touch";
pub(crate) const COUNT: &str = "count";
pub(crate) const FILL_KEY: &str = "fill_key";
/// The history of this trigger has a foreign key to the table.
pub(crate) const LINKED: &str = "linked";

pub(crate) static TRIGGERS: [Trigger; 16] = [
    Trigger {
        label: TOUCH,
        events: "BEFORE UPDATE",
        bodies: "SET NEW.stamp = NOW() | SET NEW.stamp = CURRENT_TIMESTAMP | BEGIN SET NEW.stamp = NOW(6); END",
        column: Some("stamp"),
        support: Support::Always,
    },
    Trigger {
        label: COUNT,
        events: "BEFORE UPDATE",
        bodies: "SET NEW.version = OLD.version + 1 | BEGIN SET NEW.version = OLD.version + 10; END",
        column: Some("version"),
        support: Support::Always,
    },
    Trigger {
        label: "preset",
        events: "BEFORE INSERT",
        bodies: "SET NEW.former = 7 | IF NEW.former IS NULL THEN SET NEW.former = NEW.n; END IF",
        column: Some("former"),
        support: Support::Always,
    },
    Trigger {
        label: "created",
        events: "BEFORE INSERT",
        bodies: "SET NEW.stamp = NOW()",
        column: Some("stamp"),
        support: Support::Always,
    },
    Trigger {
        label: FILL_KEY,
        events: "BEFORE INSERT",
        bodies: "IF NEW.id IS NULL THEN SET NEW.id = 99; END IF",
        column: Some("id"),
        support: Support::Always,
    },
    Trigger {
        label: "copy_new",
        events: "AFTER INSERT | AFTER UPDATE",
        bodies: "INSERT INTO # (item, n) VALUES (NEW.id, NEW.n)",
        column: None,
        support: Support::Always,
    },
    Trigger {
        label: "copy_old",
        events: "AFTER UPDATE | BEFORE DELETE | AFTER DELETE",
        bodies: "INSERT INTO # (item, n) VALUES (OLD.id, OLD.n) | DELETE FROM # WHERE item = OLD.id",
        column: None,
        support: Support::Always,
    },
    Trigger {
        label: "lower",
        events: "BEFORE INSERT | BEFORE UPDATE",
        bodies: "SET NEW.name = LOWER(NEW.name) | SET NEW.name = LOWER(TRIM(NEW.name))",
        column: Some("name"),
        support: Support::IfRowsConform,
    },
    Trigger {
        label: "floor",
        events: "BEFORE INSERT | BEFORE UPDATE",
        bodies: "IF NEW.n < 0 THEN SET NEW.n = 0; END IF | SET NEW.n = GREATEST(NEW.n, 0)",
        column: Some("n"),
        support: Support::IfRowsConform,
    },
    // No row conforms to this one.
    Trigger {
        label: "double",
        events: "BEFORE UPDATE",
        bodies: "SET NEW.n = NEW.n * 2 + 1",
        column: Some("n"),
        support: Support::Never,
    },
    Trigger {
        label: "paid",
        events: "BEFORE UPDATE",
        bodies: "IF NEW.n <> OLD.n THEN SET NEW.stamp = NOW(); END IF | IF NEW.n > 1 THEN SET NEW.stamp = NOW(); END IF",
        column: Some("stamp"),
        support: Support::IfConverted,
    },
    Trigger {
        label: "hash",
        events: "BEFORE UPDATE",
        bodies: "IF NEW.name <> OLD.name THEN SET NEW.name = LEFT(SHA2(NEW.name, 256), 20); END IF",
        column: Some("name"),
        support: Support::IfConverted,
    },
    Trigger {
        label: "keep",
        events: "BEFORE UPDATE",
        bodies: "IF NEW.n <> OLD.n THEN SET NEW.former = OLD.n; END IF | SET NEW.former = OLD.n | SET NEW.former = @author",
        column: Some("former"),
        support: Support::IfConverted,
    },
    Trigger {
        label: "forward",
        events: "BEFORE UPDATE",
        bodies: "IF NEW.n < OLD.n THEN SET NEW.n = OLD.n; END IF | IF NEW.n < OLD.n THEN SIGNAL SQLSTATE '45000'; END IF",
        column: Some("n"),
        support: Support::IfConverted,
    },
    Trigger {
        label: "author",
        events: "AFTER INSERT | AFTER UPDATE",
        bodies: "INSERT INTO # (item, author) VALUES (NEW.id, @author)",
        column: None,
        support: Support::IfConverted,
    },
    Trigger {
        label: LINKED,
        events: "AFTER INSERT | AFTER UPDATE",
        bodies: "INSERT INTO # (parent) VALUES (NEW.id)",
        column: None,
        support: Support::Never,
    },
];
