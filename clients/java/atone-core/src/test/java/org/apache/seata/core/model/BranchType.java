package org.apache.seata.core.model;

/** Stands for Seata's class, which Atone finds by reflection. */
public enum BranchType {
  TCC,
  SAGA,
  SAGA_ANNOTATION
}
