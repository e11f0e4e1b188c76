import org.apache.hadoop.yarn.api.ApplicationMasterProtocol;
import org.apache.hadoop.yarn.api.protocolrecords.FinishApplicationMasterRequest;
import org.apache.hadoop.yarn.api.protocolrecords.RegisterApplicationMasterRequest;
import org.apache.hadoop.yarn.api.records.FinalApplicationStatus;
import org.apache.hadoop.yarn.client.ClientRMProxy;
import org.apache.hadoop.yarn.conf.YarnConfiguration;
import org.apache.hadoop.yarn.server.nodemanager.NodeManager;
import org.apache.hadoop.yarn.server.resourcemanager.ResourceManager;

/** Without arguments, a one-node YARN cluster. With a final status, an application master that reports it. */
public class Yarn {
  public static void main(String[] arguments) {
    try {
      if (arguments.length == 0) {
        startCluster();
      } else {
        report(FinalApplicationStatus.valueOf(arguments[0]));
        System.exit(0);
      }
    } catch (Throwable error) {
      error.printStackTrace();
      System.exit(1);
    }
  }

  static void startCluster() {
    ResourceManager resourceManager = new ResourceManager();
    resourceManager.init(new YarnConfiguration());
    NodeManager nodeManager = new NodeManager();
    nodeManager.init(new YarnConfiguration());
    // The web servers share static state, and the REST API belongs to the one that starts last.
    nodeManager.getServices().stream()
        .filter(service -> service.getName().endsWith("WebServer"))
        .forEach(service -> service.start());
    resourceManager.start();
    nodeManager.start();
  }

  static void report(FinalApplicationStatus status) throws Exception {
    ApplicationMasterProtocol yarn =
        ClientRMProxy.createRMProxy(new YarnConfiguration(), ApplicationMasterProtocol.class);
    yarn.registerApplicationMaster(RegisterApplicationMasterRequest.newInstance("", 0, ""));
    FinishApplicationMasterRequest finish =
        FinishApplicationMasterRequest.newInstance(status, "said the master", "");
    while (!yarn.finishApplicationMaster(finish).getIsUnregistered()) {
      Thread.sleep(100);
    }
  }
}
