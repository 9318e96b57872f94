//! The database's tables, and the version of their layout.
//!
//! A change of the layout adds a step to [`MIGRATIONS`]. All steps run in one transaction, before Raft starts.

use redb::{Database, ReadableDatabase, TableDefinition, TableError, WriteTransaction};

use super::{DiskError, failure::Flaw};

pub(crate) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
pub(crate) const VALUES: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("values");
pub(crate) const SNAPSHOT: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("snapshot");

const LAYOUT: TableDefinition<'_, &str, u32> = TableDefinition::new("meta");
const KEY: &str = "layout";

/// The layout of the first release.
const OLDEST: u32 = 3;

pub(super) type Migration = fn(&WriteTransaction) -> Result<(), DiskError>;

/// Step `n` turns layout `OLDEST + n` into the next.
pub(super) const MIGRATIONS: &[Migration] = &[];

/// Creates the tables of an empty database, or migrates an older one.
pub(super) fn prepare(database: &Database, migrations: &[Migration]) -> Result<(), DiskError> {
    let current = OLDEST + migrations.len() as u32;
    let steps = match read(database, current)? {
        None => &[],
        Some(found) if found == current => return Ok(()),
        Some(found) if found > current => return Err(DiskError::Newer { found }),
        Some(found @ ..OLDEST) => return Err(Flaw::new("the layout", current, found).into()),
        Some(from) => {
            tracing::info!(
                from,
                to = current,
                "upgrading the storage format of the lead's Raft database; older versions cannot read it"
            );
            &migrations[(from - OLDEST) as usize..]
        }
    };
    let mut transaction = database.begin_write()?;
    transaction.set_two_phase_commit(true);
    steps.iter().try_for_each(|step| step(&transaction))?;
    transaction.open_table(LOG)?;
    transaction.open_table(VALUES)?;
    transaction.open_table(SNAPSHOT)?;
    transaction.open_table(LAYOUT)?.insert(KEY, current)?;
    Ok(transaction.commit()?)
}

/// Returns `None` for an empty database.
fn read(database: &Database, current: u32) -> Result<Option<u32>, DiskError> {
    let transaction = database.begin_read()?;
    let found = match transaction.open_table(LAYOUT) {
        Ok(table) => table.get(KEY)?.map(|layout| layout.value()),
        Err(TableError::TableDoesNotExist(_)) => None,
        Err(error) => return Err(error.into()),
    };
    if found.is_none() && transaction.list_tables()?.next().is_some() {
        return Err(Flaw::new("the layout", current, "none").into());
    }
    Ok(found)
}
