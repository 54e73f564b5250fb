//! The ORMs, and the commands that start their programs in `tests/orms`.

use atone_tests::Result;
use atone_tests::install::examples;
use atone_tests::servers::binaries::workspace;
use std::path::PathBuf;
use std::process::Command;

#[derive(Clone, Copy)]
enum Language {
    Go,
    Java,
    Node,
    Python,
}

#[derive(Clone, Copy)]
pub(crate) struct Orm {
    /// The name of its folder and of its recordings.
    pub name: &'static str,
    language: Language,
}

const ORMS: [Orm; 9] = [
    Orm { name: "hibernate", language: Language::Java },
    Orm { name: "django", language: Language::Python },
    Orm { name: "sqlalchemy", language: Language::Python },
    Orm { name: "drizzle", language: Language::Node },
    Orm { name: "prisma", language: Language::Node },
    Orm { name: "sequelize", language: Language::Node },
    Orm { name: "typeorm", language: Language::Node },
    Orm { name: "gorm", language: Language::Go },
    Orm { name: "mybatis-plus", language: Language::Java },
];

impl Orm {
    /// The ORMs that `ATONE_ORM` lists, or all.
    pub(crate) fn selected() -> Vec<Self> {
        let Ok(names) = std::env::var("ATONE_ORM") else {
            return ORMS.to_vec();
        };
        let find = |name: &str| match ORMS.iter().find(|orm| orm.name == name) {
            Some(orm) => *orm,
            None => panic!("ATONE_ORM names '{name}': use one of {:?}", ORMS.map(|orm| orm.name)),
        };
        names.split(',').map(find).collect()
    }

    /// The schema of its tables. Each ORM has its own, so that several can run at once.
    pub(crate) fn schema(self) -> String {
        format!("shop_{}", self.name.replace('-', "_"))
    }

    /// The file with its statements for this family of servers.
    pub(crate) fn recording_file(self, family: &str) -> PathBuf {
        root().join(format!("recordings/{}.{family}.txt", self.name))
    }

    /// Builds its program, and returns the command that runs it in the mode `loads`.
    pub(crate) fn build(self) -> Result<Command> {
        let folder = root().join(self.name).display().to_string();
        let mut command = match self.language {
            Language::Go => examples::go(&folder)?,
            Language::Java => examples::java(&folder, "target/app.jar", false)?,
            Language::Node => examples::node(&root().join("node"), &format!("{}/loads.js", self.name))?,
            Language::Python => examples::python_script(&folder, "loads.py")?,
        };
        command.arg("loads");
        Ok(command)
    }
}

fn root() -> PathBuf {
    workspace().join("tests/orms")
}
