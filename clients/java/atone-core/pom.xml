<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>atone</groupId>
    <artifactId>atone-parent</artifactId>
    <version>0.4.0</version>
  </parent>
  <artifactId>atone-core</artifactId>
  <description>Global transactions for JDBC, through the Atone proxy</description>
</project>
