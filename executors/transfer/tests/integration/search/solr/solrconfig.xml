<config>
  <luceneMatchVersion>9.12</luceneMatchVersion>
  <updateHandler class="solr.DirectUpdateHandler2"><updateLog/></updateHandler>
  <requestHandler name="/select" class="solr.SearchHandler"/>
  <updateRequestProcessorChain name="default" default="true">
    <processor class="solr.RemoveBlankFieldUpdateProcessorFactory"/>
    <!-- Changes values behind the client's back. -->
    <processor class="solr.TrimFieldUpdateProcessorFactory"><str name="fieldName">trimmed</str></processor>
    <processor class="solr.DistributedUpdateProcessorFactory"/>
    <processor class="solr.RunUpdateProcessorFactory"/>
  </updateRequestProcessorChain>
</config>
