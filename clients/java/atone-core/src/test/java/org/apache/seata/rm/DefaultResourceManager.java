package org.apache.seata.rm;

/** Stands for Seata's class in a process that has Seata's jar, but none of its configuration. */
public final class DefaultResourceManager {
  private DefaultResourceManager() {}

  public static DefaultResourceManager get() {
    throw new ExceptionInInitializerError("config type can not be null");
  }
}
