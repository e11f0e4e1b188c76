// A standalone Solr server. The arguments are its home directory and its port.

import org.apache.solr.embedded.JettyConfig;
import org.apache.solr.embedded.JettySolrRunner;

void main(String[] arguments) {
  try {
    JettyConfig config = JettyConfig.builder().setPort(Integer.parseInt(arguments[1])).build();
    new JettySolrRunner(arguments[0], config).start();
  } catch (Throwable error) {
    error.printStackTrace();
    System.exit(1);
  }
}
