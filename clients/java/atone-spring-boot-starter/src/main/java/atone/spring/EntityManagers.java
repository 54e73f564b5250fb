package atone.spring;

import atone.OrmSessions;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * The EntityManagers that are bound to a thread when a block begins, as by {@code
 * spring.jpa.open-in-view}. They are reached by name, because JPA has two packages.
 */
final class EntityManagers implements OrmSessions {
  private static final Class<?> HOLDER =
      Reflection.optionalClass("org.springframework.orm.jpa.EntityManagerHolder");
  private static final Class<?> HIBERNATE_SESSION =
      Reflection.optionalClass("org.hibernate.Session");

  private final List<Object> managers;

  /** Clearing detaches these entities, so JPA would ignore a further attempt's changes to them. */
  private final boolean hadEntities;

  private EntityManagers(List<Object> managers) {
    this.managers = managers;
    hadEntities = managers.stream().anyMatch(EntityManagers::mayHaveEntities);
  }

  static OrmSessions ofThread() {
    // A block within a local transaction sets that aside, and its EntityManagers too.
    if (HOLDER == null || TransactionSynchronizationManager.isActualTransactionActive()) {
      return NONE;
    }
    return new EntityManagers(
        TransactionSynchronizationManager.getResourceMap().values().stream()
            .filter(HOLDER::isInstance)
            .map(holder -> Reflection.call(holder, "getEntityManager"))
            .filter(EntityManagers::isOpen)
            .collect(Collectors.toList()));
  }

  private static boolean isOpen(Object manager) {
    return (Boolean) Reflection.call(manager, "isOpen");
  }

  /** JPA itself cannot list the entities of a manager. */
  private static boolean mayHaveEntities(Object manager) {
    Object session = Reflection.call(manager, "getDelegate");
    if (HIBERNATE_SESSION == null || !HIBERNATE_SESSION.isInstance(session)) {
      return true;
    }
    Object statistics = Reflection.call(session, "getStatistics");
    return (Integer) Reflection.call(statistics, "getEntityCount") > 0 || hasReferences(session);
  }

  /** The statistics omit a result of getReference. Its map depends on Hibernate's release. */
  private static boolean hasReferences(Object session) {
    Object context = Reflection.field(session, "persistenceContext");
    if (context == null) {
      return true;
    }
    return Stream.of("proxiesByKey", "entitiesByKey")
        .map(name -> Reflection.field(context, name))
        .anyMatch(map -> map instanceof Map && !((Map<?, ?>) map).isEmpty());
  }

  /** Spring does the same after a local rollback. */
  @Override
  public void clear() {
    for (Object manager : managers) {
      if (isOpen(manager)) {
        Reflection.call(manager, "clear");
      }
    }
  }

  @Override
  public String obstacleToRetry() {
    if (!hadEntities) {
      return null;
    }
    return "the request's EntityManager may have held entities from before the block; load them"
        + " inside the block, or set spring.jpa.open-in-view=false";
  }
}
