import java.io.File;
import java.io.PrintStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import org.apache.commons.io.FileUtils;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.FsShell;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.ha.HAServiceProtocol.RequestSource;
import org.apache.hadoop.ha.HAServiceProtocol.StateChangeRequestInfo;
import org.apache.hadoop.hdfs.HdfsConfiguration;
import org.apache.hadoop.hdfs.server.datanode.DataNode;
import org.apache.hadoop.hdfs.server.namenode.NameNode;
import org.apache.hadoop.metrics2.lib.DefaultMetricsSystem;

/**
 * An HDFS cluster with a standby NameNode, an active one and a DataNode. The argument is a port on which it
 * runs FsShell commands, `failover`, and `leave-open`, which flushes two lines to /open/log.csv.
 * A reply is the command's output, and then its exit code.
 */
public class Hdfs {
  static final StateChangeRequestInfo BY_USER = new StateChangeRequestInfo(RequestSource.REQUEST_BY_USER);

  public static void main(String[] arguments) {
    try {
      serve(Integer.parseInt(arguments[0]));
    } catch (Throwable error) {
      error.printStackTrace();
      System.exit(1);
    }
  }

  static Configuration nameNode(String id) {
    Configuration configuration = new HdfsConfiguration();
    configuration.set("dfs.ha.namenode.id", id);
    configuration.set("dfs.namenode.name.dir", new File(id).toURI().toString());
    return configuration;
  }

  static void serve(int port) throws Exception {
    DefaultMetricsSystem.setMiniClusterMode(true);
    // The JAR files on Maven Central lack the web pages, but the servers only need their directories.
    for (String name : new String[] {"hdfs", "datanode", "static"}) {
      new File("webapps", name).mkdirs();
    }
    NameNode.format(nameNode("a"));
    FileUtils.copyDirectory(new File("a"), new File("b"));
    NameNode first = new NameNode(nameNode("a"));
    NameNode second = new NameNode(nameNode("b"));
    second.getRpcServer().transitionToActive(BY_USER);
    DataNode dataNode = DataNode.createDataNode(null, new HdfsConfiguration());
    while (!dataNode.isDatanodeFullyStarted(true)) {
      Thread.sleep(100);
    }
    ServerSocket commands = new ServerSocket(port, 1, InetAddress.getLoopbackAddress());
    while (true) {
      try (Socket client = commands.accept()) {
        String command = new String(client.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
        PrintStream output = new PrintStream(client.getOutputStream(), true, StandardCharsets.UTF_8);
        if (command.equals("failover")) {
          second.getRpcServer().transitionToStandby(BY_USER);
          first.getRpcServer().transitionToActive(BY_USER);
          output.print(0);
        } else if (command.equals("leave-open")) {
          var file = FileSystem.get(new HdfsConfiguration()).create(new Path("/open/log.csv"));
          for (String line : new String[] {"n\n", "1\n"}) {
            file.writeBytes(line);
            file.hflush();
          }
          output.print(0);
        } else if (!command.isEmpty()) {
          System.setOut(output);
          output.print(new FsShell(new HdfsConfiguration()).run(command.split("\0")));
        }
      }
    }
  }
}
